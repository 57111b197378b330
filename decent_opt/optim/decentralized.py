"""Decentralized: PD-SGDM around any torch optimizer.

Every worker steps its own optimizer on its own data; every p steps it averages its parameters with its neighbours'
(arXiv 2008.10435). The wrapper is a `torch.optim.Optimizer` in every way that schedulers, GradScaler, checkpoint
tools and training frameworks look at; its `state` and `param_groups` are the base's own.

An optimizer around another one, whose groups and state are its own, as schedulers, GradScaler and tools see it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, ClassVar

import torch
import torch.distributed as dist

from decent_opt.communication import Hosts, ShardedHosts, SurvivorsTransport, Transport, connect
from decent_opt.config import DecentConfig, Source, resolve
from decent_opt.errors import ConfigError
from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.state.optimizer_state import apart_from_base, for_base, restore_own_entries, without_own_entries
from decent_opt.state.param_groups import ROUND, STEP
from decent_opt.state.sharding import needs_closure
from decent_opt.worker.clip_grad import clip_grad_norm_
from decent_opt.worker.local_step import Scaling, called, is_state_probe
from decent_opt.worker.worker import Worker


class AroundBase(torch.optim.Optimizer):
    """Everything but the step. Torch's constructor is not called: it would make groups and state of its own."""

    base: torch.optim.Optimizer

    @property
    def state(self) -> Any:
        """The base's state, ours included: entries whose keys start with "decent_"."""
        return self.base.state

    @state.setter
    def state(self, value: Any) -> None:
        self.base.state = value

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The base's groups; they carry our hyperparameters and the counters too."""
        return self.base.param_groups

    @param_groups.setter
    def param_groups(self, value: list[dict[str, Any]]) -> None:
        self.base.param_groups = value

    @property
    def defaults(self) -> dict[str, Any]:
        """The base's defaults."""
        return self.base.defaults

    @defaults.setter
    def defaults(self, value: dict[str, Any]) -> None:
        self.base.defaults = value

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear the gradients of all parameters."""
        self.base.zero_grad(set_to_none)

    def before_change(self) -> None:
        """Called before the base changes parameters outside a step."""

    def train(self) -> None:
        """For a base that has a place to train at and another to evaluate at, as Schedule-Free's have."""
        if hasattr(self.base, "train"):
            self.before_change()
            self.base.train()

    def eval(self) -> None:
        """See `train`."""
        if hasattr(self.base, "eval"):
            self.before_change()
            self.base.eval()

    # The base runs these hooks, around its own work; they are told of the optimizer that the user knows.
    def register_state_dict_pre_hook(self, hook: Callable[..., Any], prepend: bool = False) -> Any:
        return self.base.register_state_dict_pre_hook(lambda _: hook(self), prepend)

    def register_state_dict_post_hook(self, hook: Callable[..., Any], prepend: bool = False) -> Any:
        return self.base.register_state_dict_post_hook(lambda _, saved: hook(self, saved), prepend)

    def register_load_state_dict_pre_hook(self, hook: Callable[..., Any], prepend: bool = False) -> Any:
        return self.base.register_load_state_dict_pre_hook(lambda _, saved: hook(self, saved), prepend)

    def register_load_state_dict_post_hook(self, hook: Callable[..., Any], prepend: bool = False) -> Any:
        return self.base.register_load_state_dict_post_hook(lambda _: hook(self), prepend)


Closure = Callable[[], Any]
# Optimizers that share work or parameters between ranks, and count on equal gradients.
_COMMUNICATING = {"ZeroRedundancyOptimizer", "PostLocalSGDOptimizer", "_DistributedOptimizer"}


class Decentralized(AroundBase):
    """Wrap a torch optimizer: local steps, and a round of gossip every `period` of them.

        optimizer = Decentralized(torch.optim.AdamW(model.parameters()), period=8, topology="ring")

    Construction is collective: it compares the configuration between the ranks and broadcasts rank 0's parameters.
    In a world of one rank it does exactly what the base does.

    Args:
        base: any torch optimizer on this worker's parameters.
        model: the model they belong to. Its buffers are then equal at the start and averaged in `consensus_`, and
            errors name parameters as the model does.
        config: where options come from that are not given as arguments: a JSON or YAML file, a dict or a
            `DecentConfig`. Default: what the environment variable DECENT_OPT_CONFIG names.
        sinks: called with each `RoundRecord`.
        process_group: the workers that mix; default the whole world. Or `Hosts`, whose ranks hold the same parameters
            inside a host, because their gradients are averaged there at every step (see `decentralize`); or
            `ShardedHosts`, whose ranks hold a replica in shards (see `integrations.fsdp`).
        transport: to the workers that mix, where torch.distributed does not connect them; it keeps its own timeout.
        options: the fields of `DecentConfig`: period, topology, warmup_steps, global_every, outer_momentum,
            momentum_sync, algorithm, compressor, order, gamma, bucket_mb, timeout, sync_init ...

    Raises:
        ConfigError: an option is not allowed, or a parameter's dtype cannot be averaged.
        Disagreement: the ranks are not configured alike (within 10 s of the arrival of the last).
        PeerLost: from `step`, when a peer does not take part in a round within `timeout` seconds.
    """

    # GradScaler then calls `step` on an overflow too, so that a rank that skips its update still joins the round.
    _step_supports_amp_scaling = True
    # What a subclass takes where neither the arguments nor `config` say anything.
    config_defaults: ClassVar[dict[str, Any]] = {}
    # Does a step count? Of several optimizers of one model only the last one's does (see `together`).
    counts_steps: ClassVar[bool] = True
    # Called when parameters were changed outside a step, for a model that keeps copies of them.
    after_change: Callable[[], object] = staticmethod(lambda: None)

    monitor: Monitor
    _config: DecentConfig | ConfigError
    _model: torch.nn.Module | None
    _buffers: list[torch.Tensor]  # in pickles that were made before the model was kept
    _at_start: dict[str, int] | None
    _subset: bool
    _rounds: Worker | None

    def __init__(
        self,
        base: torch.optim.Optimizer,
        *,
        model: torch.nn.Module | None = None,
        config: Source = None,
        sinks: Iterable[Callable[[RoundRecord], object]] = (),
        process_group: dist.ProcessGroup | Hosts | None = None,
        transport: Transport | None = None,
        **options: Any,
    ) -> None:
        if isinstance(base, Decentralized) or not isinstance(base, torch.optim.Optimizer):
            raise ConfigError(f"base: a torch optimizer that is not decentralised already, got {type(base).__name__}")
        if communicating := _COMMUNICATING.intersection(kind.__name__ for kind in type(base).__mro__):
            raise ConfigError(
                f"base: allowed is an optimizer that steps by itself, got {communicating.pop()}, which needs the same "
                "gradients on all ranks; pass the one that it was made of (inside hosts shard_state divides its state)"
            )
        resolved = self._resolve(config, options)
        self.__setstate__({"base": base, "_config": resolved, "_model": model, "_at_start": None})
        self.monitor = Monitor(sinks)
        self._subset = process_group is not None or transport is not None
        self.connect(process_group, transport=transport)

    def _resolve(self, config: Source, options: dict[str, Any]) -> DecentConfig | ConfigError:
        """What is in force: the options, else `config`, else `config_defaults`."""
        return resolve(config, options, self.config_defaults)

    def connect(
        self,
        process_group: dist.ProcessGroup | Hosts | None = None,
        model: torch.nn.Module | None = None,
        transport: Transport | None = None,
    ) -> Worker:
        """Join the other workers; collective. The constructor does it, and the first use after unpickling.

        Raises:
            ConfigError: the optimizer was made for a process group or a transport, neither of which can be unpickled;
                pass it again. Or both are given.
        """
        if process_group is not None and transport is not None:
            raise ConfigError("transport: it says by itself who takes part; allowed is this or process_group, got both")
        if self._subset and process_group is None and transport is None:
            raise ConfigError(
                "process_group: made for one, or for a transport, so after copying or unpickling call "
                "connect(process_group) or connect(transport=...)"
            )
        timeout, intra_node = getattr(self._config, "timeout", None), None
        sharded = isinstance(process_group, ShardedHosts)
        if isinstance(process_group, Hosts):
            intra_node, process_group = connect(process_group.intra_node, timeout), process_group.inter_node
        transport = connect(process_group, timeout) if transport is None else transport
        self._model = self._model if model is None else model
        self._rounds = Worker(
            self.mixed,
            self._config,
            transport,
            self.monitor,
            buffers=self._buffers,
            model=self._model,
            intra_node=intra_node,
            at_start=self._at_start,
            sharded=sharded,
        )
        self._at_start = self._rounds.non_optimized.at_start
        return self._rounds

    @property
    def mixed(self) -> torch.optim.Optimizer:
        """Whose parameters the rounds mix."""
        return self.base

    @property
    def rounds(self) -> Worker:
        """What this worker does besides the base optimizer's step."""
        if (rounds := self._rounds) is None:
            rounds = self.connect()
        return rounds

    # -- the optimizer that torch sees ---------------------------------------------------------------------------

    def __getstate__(self) -> dict[str, Any]:
        # Transport and process group belong to a process and are found anew; records stay with the original. The model
        # goes along: of a pair that is copied together the new optimizer then minds the new model.
        if self._rounds is not None:
            self._rounds.flush_state()
        base, bare = apart_from_base(self.base)
        own = {name: self.__dict__[name] for name in ("_config", "_model", "_buffers", "_at_start", "_subset")}
        return {"base": base, "_bare": bare, **own}

    def __setstate__(self, state: dict[str, Any]) -> None:
        # Optimizer.__init__ would make groups and state of its own. Torch's route for unpickled optimizers sets up
        # the rest (hooks, profiling) without touching them, so the constructor takes it too.
        self._rounds = self._model = None
        self._buffers, self._at_start, self._subset = [], {}, False
        self.equal_at = 0  # the last step at which all workers are known to hold one model
        self.monitor = Monitor()
        super().__setstate__(state)
        self.state.update(self.__dict__.pop("_bare", {}))

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group, as in torch; every rank does it at the same step. Rank 0's values are broadcast."""
        self.base.add_param_group(param_group)
        self.rounds.admit(self.param_groups[-1])

    def state_dict(self) -> dict[str, Any]:
        """The base's state dict with our entries and counters: this rank's own, no other rank is needed.

        A round in flight is waited for, and its pending correction is stored.
        """
        if self._rounds is not None:
            self._rounds.flush_state()
        return self.base.state_dict()

    def plain_state_dict(self) -> dict[str, Any]:
        """A state dict for the bare base optimizer, to go on with plain DDP: nothing of ours is in it.

        Call `consensus_()` first, so that all ranks go on from the same parameters.

        Raises:
            ConfigError: this rank has a part of the state only.
        """
        if self._rounds is not None and self._rounds.sharded_state is not None:
            raise ConfigError(
                "shard_state: allowed for plain_state_dict() is False, got True; resume from a checkpoint without it"
            )
        return without_own_entries(self.state_dict())

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state dict of this optimizer, or of a plain base optimizer (then rounds begin from 0)."""
        if self._rounds is not None:
            state_dict = self._rounds.before_load(state_dict)
        self.base.load_state_dict(for_base(state_dict))
        restore_own_entries(self.base, state_dict)
        if self._rounds is not None:
            self._rounds.enter_loaded()

    # -- training ------------------------------------------------------------------------------------------------

    def step(self, closure: Closure | None = None) -> Any:
        """One local step of the base; every `period` steps a round with the neighbours.

        Args:
            closure: as the base takes it; in the warm-up the gradients are averaged after each call.

        Returns:
            What the base returns: the closure's loss or None.
        """
        rounds = self.rounds
        probe = is_state_probe(self.base, closure)
        rounds.before_step()
        sharded = rounds.sharded_state
        if sharded is not None and closure is not None:
            closure = called(closure)  # it gives all parameters their gradients
        with rounds.hide_own_state(), nullcontext() if sharded is None else sharded.own_gradients():
            result = self.base.step(closure) if probe else rounds.local_step(self.base, Scaling.of(self), closure)
        if self.counts_steps and not probe:
            rounds.after_step()
        return result

    @contextmanager
    def join(self) -> Iterator[None]:
        """Train on data of different length: `with optimizer.join(): for batch in data: ...`. Collective.

        A worker that has no batch left goes on mixing its parameters with the others', and in the warm-up takes their
        mean gradient, until nobody has one; all leave the block at the same step. None may be without data from the
        start, too. Before each exchange the workers tell each other whether they go on: one number more.
        """
        with self.rounds.data.until_all_are_done(self.skip_step):
            yield

    def skip_step(self) -> None:
        """Count a step that changes nothing: `if norm > limit: optimizer.skip_step()`.

        All workers count the same steps. One that leaves out a `step` instead misses a round, and the others wait. In
        the warm-up the mean gradient of the others is taken.
        """

        def nothing() -> torch.Tensor:
            self.zero_grad()
            return torch.zeros((), device=self.rounds.replica.device)

        self.zero_grad()
        self.step(nothing if needs_closure(self.base) else None)

    def clip_grad_norm_(self, parameters: Any, max_norm: float, *args: Any, **kwargs: Any) -> torch.Tensor:
        """`torch.nn.utils.clip_grad_norm_`, by the norm of the workers' mean gradient, as under DDP.

        That norm is estimated, and returned, with `momentum_pull`, which AdamW and momentum SGD have if no option is
        set; nothing is sent for it. Else this is torch's function, and the worker's own norm counts.
        """
        return clip_grad_norm_(self.rounds, parameters, max_norm, *args, **kwargs)

    def before_change(self) -> None:
        if self._rounds is not None:
            self._rounds.wait_until_read()

    # -- consensus -----------------------------------------------------------------------------------------------

    def consensus_(self) -> None:
        """x_k <- (1/n) sum_j x_j on every rank, floating-point buffers too; collective."""
        self.rounds.consensus_()
        self.equal_at = self.decent_step
        self.after_change()

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Evaluate on the workers' average; each worker's own parameters come back after the block. Collective."""
        before = self.equal_at
        try:
            with self.rounds.averaged():
                self.equal_at = self.decent_step
                self.after_change()
                yield
        finally:
            self.equal_at = before
            self.after_change()

    def consensus_distance(self) -> float:
        """Return sqrt((1/n) sum_k ||x_k - xbar||^2). Collective; costs one all-reduce of the model."""
        return self.rounds.consensus_distance()

    @property
    def decent_step(self) -> int:
        """Optimizer steps finished."""
        return int(self.param_groups[0][STEP])

    @property
    def decent_round(self) -> int:
        """Rounds finished."""
        return int(self.param_groups[0][ROUND])

    @property
    def place_among_survivors(self) -> tuple[int, int] | None:
        """(rank, size) among those who are left, after a peer was lost and the others went on; else None."""
        transport = None if self._rounds is None else self._rounds.transport
        return (transport.rank, transport.size) if isinstance(transport, SurvivorsTransport) else None

    def close(self) -> None:
        """Complete a round in flight and release the process group; collective, optional, after the last step."""
        if self._rounds is not None:
            self._rounds.close()
