"""Share DDP's one communication hook with a script that registers its own.

The quantized all-reduce replaces a hook only if that computes the same mean over the same ranks. Any other hook runs
unchanged, with a warning, whether the script registers it before or after ours.
"""

# No `from __future__ import annotations` here: register_comm_hook compares the hook's annotations with the classes.
import inspect
import logging
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, ref

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel

from decent_opt._compile import untraced
from decent_opt._private_api import DDP_HOOKS, DDP_PYTHON_REDUCER
from decent_opt._warnings import warn_for_job
from decent_opt.config import DecentConfig
from decent_opt.config.switches import raise_if_required
from decent_opt.errors import ConfigError, Unsupported
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.exchange.attachment import Attachment, Connect, EngineAdapter, ModuleAdapter, attach, attachment_of
from decent_opt.exchange.layout import Layout
from decent_opt.exchange.replacements import Replacements
from decent_opt.integrations._internal.ddp.no_sync import is_grad_sync_disabled
from decent_opt.integrations.ddp_quantized import QuantizedState, average_bucket, parameters_to_compare, quantized_hook
from decent_opt.monitoring import Monitor, announcements
from decent_opt.monitoring.activity import record_active
from decent_opt.monitoring.engine_info import DDP, share_in_16_bits
from decent_opt.monitoring.optimizer_steps import watch_ddp
from decent_opt.replica.ddp_ignored import is_ddp_ignored

if TYPE_CHECKING:
    from decent_opt.sparse.method import Sparse


_MEANS = (default_hooks.allreduce_hook, default_hooks.bf16_compress_hook, default_hooks.fp16_compress_hook)
# A wrapper returns a new function each time, but always with the same code.
_CASTS = [
    wrap(_MEANS[0]).__code__ for wrap in (default_hooks.bf16_compress_wrapper, default_hooks.fp16_compress_wrapper)
]

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Hook:
    """A communication hook with its state. For one of torch's C++ hooks, `function` is its name."""

    function: Any
    state: object = None

    @property
    def name(self) -> str:
        return str(getattr(self.function, "__name__", self.function))

    @property
    def is_ours(self) -> bool:
        """Whether the script has chosen one of decent-opt's hooks."""
        return str(getattr(self._without_casts(), "__module__", "")).startswith("decent_opt.")

    @property
    def keeps_dtype(self) -> bool:
        """Whether a hook that computes the mean sends the gradients without a cast to 16 bits."""
        return self.function is default_hooks.allreduce_hook or self.name.endswith("ALLREDUCE")

    def is_mean_of(self, ddp: DistributedDataParallel) -> bool:
        """Return whether the hook only averages gradients, over exactly the ranks of the model."""
        if isinstance(self.function, str):
            return True  # The C++ hooks use DDP's own group.
        group = dist.group.WORLD if self.state is None else self.state
        if self._without_casts() not in _MEANS or not isinstance(group, dist.ProcessGroup):
            return False
        with suppress(KeyError, ValueError):  # torch does not know the ranks of a group that was built by hand
            return set(dist.get_process_group_ranks(group)) == set(dist.get_process_group_ranks(ddp.process_group))
        return group is ddp.process_group

    def _without_casts(self) -> Any:
        function = self.function
        while getattr(function, "__code__", None) in _CASTS:
            function = inspect.getclosurevars(function).nonlocals.get("hook")
        return function


@dataclass
class _Slot:
    """The state that DDP's `Reducer` holds. It cannot unregister a hook, but we can change the one in here.

    Attributes:
        plain: The hook that runs while there is no `state`.
        attachment: Is told of every exchange, whichever hook runs.
        latest_bucket: The index of the bucket of the latest call.
        may_skip_buckets: Whether DDP may wait for the futures without having passed its last bucket.
    """

    plain: Hook
    state: QuantizedState | None = None
    attachment: Attachment | None = None
    latest_bucket: int = -1
    may_skip_buckets: bool = False


_slots: WeakKeyDictionary[DistributedDataParallel, _Slot] = WeakKeyDictionary()  # of the models that run our hook
_replaced: WeakKeyDictionary[DistributedDataParallel, Hook] = WeakKeyDictionary()  # the scripts' averaging hooks


class DDPAdapter(EngineAdapter):
    """Runs `quantized_hook` in a model's slot. The hook ends each step itself, because it also works on its own.

    Args:
        state: The hook's state, if the caller has connected it. Otherwise it gets the attachment's all-reduce.
        inside_hosts: Whether DDP's process group has only the ranks of one host.
    """

    info = DDP

    def __init__(
        self, ddp: DistributedDataParallel, state: QuantizedState | None = None, inside_hosts: bool = False
    ) -> None:
        self.has_plain_collectives = not inside_hosts
        self._ddp: Any = ref(ddp)  # A wrapper in a cycle would keep reducing gradients after the script drops it.
        self._state = state

    def layout(self) -> Layout:
        ddp = self._ddp()
        return Layout([ddp], ddp.process_group.size(), ddp.device, replicas=ddp.process_group)

    def install(self, attachment: Attachment) -> None:
        state = self._state or QuantizedState.around(attachment.allreduce)
        attachment.replacements.set(_register_slot(self._ddp(), state), state=state)

    def follow_exchanges(self, attachment: Attachment) -> None:
        attachment.step_hooks.set(_slots[self._ddp()], attachment=attachment)

    def replicated_parameters(self) -> dict[str, Tensor]:
        return parameters_to_compare(self._ddp)

    def prepare_sparse(self, sparse: "Sparse", hooks: Replacements) -> None:
        """Name the parameters now, because a model that starts paused must count its steps before any exchange."""
        spans = {p: [slice(None)] for p in self._ddp().parameters() if p.requires_grad and not is_ddp_ignored(p)}
        locate_exchanged = sparse.weights.locate
        sparse.weights.locate = lambda tensors: {**spans, **locate_exchanged(tensors)}


def check_reducer(ddp: DistributedDataParallel) -> None:
    """Raise `Unsupported` if a model cannot run our hook. This does not communicate."""
    DDP_HOOKS.check(ddp)
    if DDP_PYTHON_REDUCER.is_available(ddp) and ddp._use_python_reducer:
        raise Unsupported('optimize_ddp must not be "python_reducer", which has no buckets of gradients to quantize.')


def hook_of(ddp: DistributedDataParallel) -> Hook | None:
    """Return the hook that is registered on a model, if any."""
    DDP_HOOKS.check(ddp)
    # `_comm_hooks` omits the C++ hooks, and in a copy of a model it lists hooks that are no longer registered.
    name = None if is_grad_sync_disabled(ddp) else ddp._get_ddp_logging_data().get("comm_hook")
    if not name:
        return None
    return Hook(name) if name.startswith("BuiltinCommHookType.") else Hook(*ddp._comm_hooks[-1])


def install_hook(ddp: DistributedDataParallel, state: QuantizedState) -> bool:
    """Attach a connected state that has options, unless the script's own hook must stay. Return whether it was."""
    assert state.config is not None
    if (hook := _hook_that_stays(ddp)) is not None:
        _warn_of_plain(ddp, hook, state.monitor)
        return False
    attach(DDPAdapter(ddp, state), state.config, allreduce=state.allreduce)
    return True


def _hook_that_stays(ddp: DistributedDataParallel) -> Hook | None:
    hook = None if is_installed(ddp) else hook_of(ddp)
    return None if hook is None or hook.is_mean_of(ddp) else hook


def _register_slot(ddp: DistributedDataParallel, state: QuantizedState) -> _Slot:
    """Return the model's slot. A new one takes the place of the script's hook."""
    if not is_installed(ddp):
        if (hook := hook_of(ddp)) is not None:
            remove_hook(ddp)
            report_replaced(ddp, hook, state.allreduce)
        slot = _Slot(_replaced.pop(ddp, Hook(default_hooks.allreduce_hook, ddp.process_group)))
        slot.may_skip_buckets = getattr(ddp, "skip_all_reduce_unused_params", False)
        ddp.register_comm_hook(slot, _run_slot)
        _slots[ddp] = slot
    ddp._comm_hooks[-1] = (quantized_hook, state)
    return _slots[ddp]


def is_installed(ddp: DistributedDataParallel) -> bool:
    """Return whether the model runs our hook, or did so until its attachment was closed."""
    return ddp in _slots


def accept_later_hook(ddp: DistributedDataParallel, hook: Hook) -> None:
    """Handle a hook that the script registers after ours, which DDP itself would reject."""
    _, state = ddp._comm_hooks[-1]
    assert isinstance(state, QuantizedState)
    if hook.is_mean_of(ddp):
        report_replaced(ddp, hook, state.allreduce)
        _slots[ddp].plain = _replaced.pop(ddp)
        return
    _detach(ddp)
    slot = _slots.pop(ddp)
    slot.plain = hook
    slot.state = None
    ddp._comm_hooks[-1] = (hook.function, hook.state)
    if not hook.is_ours:
        _warn_of_plain(ddp, hook, state.monitor)


def remove_hook(ddp: DistributedDataParallel) -> None:
    """Give a model a new `Reducer`, as unpickling does, because a hook cannot be unregistered."""
    _detach(ddp)
    ddp.__setstate__(dict(vars(ddp)))  # Unlike `__getstate__`, this keeps the process group.
    if ddp.static_graph:
        ddp._static_graph_delay_allreduce_enqueued = False  # The new one has yet to record the graph.
    ddp._comm_hooks.clear()
    _slots.pop(ddp, None)


def report_replaced(ddp: DistributedDataParallel, hook: Hook, allreduce: QuantizedAllReduce) -> None:
    """Say that our hook takes the place of the script's, and make that one the baseline."""
    _replaced[ddp] = hook
    if isinstance(hook.function, str):  # The slot cannot call a C++ hook.
        function = default_hooks.allreduce_hook if hook.keeps_dtype else default_hooks.fp16_compress_hook
        _replaced[ddp] = Hook(function, ddp.process_group)
    if not hook.keeps_dtype:
        allreduce.monitor.report.plain_scale = share_in_16_bits(ddp.parameters())
    method = "quantized all-reduce" if allreduce.blocks is None else "exchange of m/n blocks"
    if ddp.process_group.rank() == 0:
        announcements.say(f"the {method} replaces {hook.name}")


def plain_scale_of(ddp: DistributedDataParallel) -> float:
    """Return the bytes that a model's own all-reduce sends per byte of its gradients."""
    hook = hook_of(ddp)
    if hook is not None and hook.is_mean_of(ddp) and not hook.keeps_dtype:
        return share_in_16_bits(ddp.parameters())
    return 1.0


def warn_if_hook_is_lost(ddp: DistributedDataParallel) -> None:
    """Warn before DDP's synchronization is disabled, if the script's hook does more than average gradients."""
    hook = hook_of(ddp)
    if hook is not None and not (hook.is_ours or hook.is_mean_of(ddp)) and ddp.process_group.rank() == 0:
        announcements.say(
            f"the communication hook {hook.name} no longer runs, because decentralize() disables DDP's all-reduce. "
            'Pass algorithm="allreduce" to keep the hook.'
        )


@untraced
def _run_slot(slot: _Slot, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    attachment = slot.attachment
    if attachment is None:
        return _run_hook(slot, bucket)
    if bucket.index() <= slot.latest_bucket:  # `skip_all_reduce_unused_params` may have skipped the last bucket.
        attachment.end_exchange()
    slot.latest_bucket = bucket.index()
    attachment.begin_exchange()
    future = _run_hook(slot, bucket)
    if bucket.is_last():
        attachment.end_exchange()
    return future


def _run_hook(slot: _Slot, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    if slot.state is not None:
        return average_bucket(slot.state, bucket, may_defer=not slot.may_skip_buckets)
    future: torch.futures.Future[Tensor] = slot.plain.function(slot.plain.state, bucket)
    return future


def _detach(ddp: DistributedDataParallel) -> None:
    if is_installed(ddp) and (attachment := attachment_of(ddp)) is not None:
        attachment.close()


def _warn_of_plain(ddp: DistributedDataParallel, hook: Hook, monitor: Monitor) -> None:
    record_active()
    raise_if_required(f"the communication hook {hook.name} of {type(ddp.module).__name__} reduces them in its own way.")
    # Stop waiting for gradients that will not come, so that no later warning blames the training loop.
    monitor.report.finish()
    announcements.withdraw(monitor.report)
    if ddp.process_group.rank() == 0:
        announcements.warn_nothing_compressed(
            f"{type(ddp.module).__name__} is not compressed by decent-opt: its communication hook {hook.name} runs "
            "unchanged, because only torch's averaging hooks over the model's own ranks can be replaced.",
            monitor.report,
        )


def attach_to_ddp(
    ddp: DistributedDataParallel,
    config: DecentConfig,
    monitor: Monitor | None = None,
    connect: Connect | None = None,
    inside_hosts: bool = False,
) -> Attachment:
    """Make DDP average its gradients with the quantized all-reduce, in place of any earlier one. Collective.

    Args:
        connect: As in `attach`. By default the all-reduce is over DDP's process group.
        inside_hosts: Whether that group has only the ranks of one host.

    Raises:
        ConfigError: If the model's hook can neither stay nor be replaced, or DDP cannot know which parameters other
            hosts have used.
    """
    algorithm = config.algorithm
    if inside_hosts and (ddp.find_unused_parameters or ddp.static_graph):
        raise ConfigError(
            f'hosts must be None with algorithm="{algorithm}" and find_unused_parameters or static_graph. '
            "Build DistributedDataParallel on all ranks; hosts are then detected automatically. For local steps, "
            'name their method, such as algorithm="onebit".'
        )
    connect = connect or (lambda config, monitor: QuantizedAllReduce.from_config(config, ddp.process_group, monitor))
    if (hook := _hook_that_stays(ddp)) is not None:
        if hook.is_ours or inside_hosts:  # Inside hosts, only our hook would connect them.
            raise ConfigError(
                f'model must not have a communication hook with algorithm="{algorithm}", which registers its own, got '
                f"{hook.name}. Remove the call of register_comm_hook."
            )
        attachment = attach(ModuleAdapter(ddp.process_group.size(), ddp.device, DDP), config, monitor, connect=connect)
        _warn_of_plain(ddp, hook, attachment.monitor)
        return attachment
    earlier = attachment_of(ddp)
    before = None if earlier is None else earlier.state.method
    attachment = attach(DDPAdapter(ddp, inside_hosts=inside_hosts), config, monitor, connect=connect)
    if before not in (None, attachment.state.method):
        warn_for_job(
            logger,
            "A DDP model has only one hook, so all its gradients now use %s instead of %s.",
            attachment.state.method.removeprefix("hadamard:"),
            str(before).removeprefix("hadamard:"),
        )
    watch_ddp(ddp.module, attachment.monitor.report)
    attachment.allreduce.index(ddp.module.parameters())
    return attachment
