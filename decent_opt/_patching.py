"""The table of all attributes that decent-opt replaces in other packages, and the functions that replace them.

Only listed attributes of modules and classes can be patched. `doctor --patches` shows the table.
Methods that are replaced on a single object, such as an engine, are not listed, because they affect no other object.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from functools import partial
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, cast

from decent_opt._debug import debug

DDP = "torch.nn.parallel.DistributedDataParallel"
_FULLY_SHARD = "torch.distributed.fsdp._fully_shard"
_FSDP1 = "torch.distributed.fsdp.fully_sharded_data_parallel"
_FSDP1_RUNTIME = "torch.distributed.fsdp._runtime_utils"
_FLAT_PARAM = "torch.distributed.fsdp._flat_param"
_ZERO3 = "deepspeed.runtime.zero.partition_parameters"
_TRANSFORMERS_ZERO = "transformers.integrations.deepspeed"
_MEGATRON = "megatron.core.distributed"
_HOROVOD_OPS = "horovod.torch.mpi_ops"
_TRL_METRICS = "_metrics _total_train_tokens"
_FSDP_FILES = "save_fsdp_model save_fsdp_optimizer load_fsdp_model load_fsdp_optimizer"

# When the patches apply -> (module or class, its attributes, reason).
PATCHES: dict[str, list[tuple[str, str, str]]] = {
    "On import": [
        ("deepspeed.runtime.engine.DeepSpeedEngine", "step", "Raise if the config's decent_opt block was ignored."),
        ("deepspeed.runtime.pipe.engine.PipelineEngine", "train_batch", "Make the same check for pipelines."),
    ],
    "With the launcher, the quantized all-reduce or m/n blocks": [
        ("torch.optim.optimizer", "register_optimizer_step_pre_hook", "A global hook reports that a step begins."),
        ("torch.optim.optimizer", "register_optimizer_step_post_hook", "Another reports that it ends."),
    ],
    "With sparse, or with one of our optimizers": [
        ("torch.amp.GradScaler", "step", "Find the scaler of each step."),
    ],
    "With sparse": [
        ("torch.amp.GradScaler", "scale", "Find the scaler of each backward pass."),
        ("torch.optim.Optimizer", "__init__", "Notice a new optimizer or a Muon before its first gradients."),
        ("torch.optim.Optimizer", "step", "Only in a class such as Adam whose step is extended: isolate its update."),
        ("torch.optim.Optimizer", "load_state_dict", "Drop delayed gradients that no longer apply."),
        ("torch.nn.Module", "load_state_dict", "Do the same for a module."),
    ],
    "With sparse, or once a script has zeroed its gradients in place": [
        ("torch.optim.Optimizer", "zero_grad", "Learn that gradients are cleared, without waiting for the GPU."),
        ("torch.nn.Module", "zero_grad", "Do the same for a module."),
    ],
    "Under the launcher": [
        ("torch.distributed", "init_process_group", "Check that all ranks run under the launcher."),
        ("torch.distributed", "destroy_process_group", "First read the hosts' compute times for the run report."),
        ("torch.distributed.distributed_c10d", "init_process_group", "Cover another import path."),
        ("torch.distributed.device_mesh", "init_process_group", "Cover another import path."),
        ("torch.multiprocessing", "spawn", "Apply the patches in spawned processes."),
        ("multiprocessing.popen_forkserver.Popen", "__init__", "Pass on the options, only after enable()."),
        (DDP, "__init__", "Track the model and connect its ranks."),
        ("torch.distributed.utils", "_sync_params_and_buffers", "Broadcast only the weights that differ."),
        (DDP, "_lazy_init join_hook", "Register our communication hook before the first backward pass."),
        (
            DDP,
            "register_comm_hook _register_builtin_comm_hook",
            "Replace a script's hook only if it computes the same mean.",
        ),
        ("torch.distributed.fsdp", "fully_shard", "Attach the method, and form shard groups if it needs them."),
        (_FULLY_SHARD, "fully_shard", "Cover another import path."),
        ("torch.distributed._composable.fsdp", "fully_shard", "Cover another import path."),
        ("torch.distributed._composable.replicate_with_fsdp", "replicate", "Attach the quantized all-reduce."),
        (f"{_FSDP1}.FullyShardedDataParallel", "__init__", "Check that this version of FSDP1 is supported."),
        (_FSDP1, "_root_pre_forward", "Attach the method at the first forward pass."),
        ("sys", "excepthook", "Add advice to out-of-memory errors, once the script has called fully_shard."),
        ("deepspeed", "initialize", "Attach the method, and form shard groups if it needs them."),
        (f"{_MEGATRON}.distributed_data_parallel.DistributedDataParallel", "__init__", "Attach the method."),
        ("horovod.torch", "init", "Report at exit if no optimizer was wrapped."),
        ("horovod.torch", "DistributedOptimizer", "Attach the method."),
        ("horovod.torch.optimizer", "DistributedOptimizer", "Cover another import path."),
        ("accelerate.state.PartialState", "_prepare_backend", "Connect the ranks on machines without a GPU."),
        ("accelerate.accelerator.Accelerator", "prepare", "Attach the method to models and optimizers."),
        ("transformers.trainer.Trainer", "__new__", "Add DecentTrainerMixin to every Trainer."),
        ("transformers.trainer.Trainer", "create_accelerator_and_postprocess", "Leave its accelerator to the mixin."),
        ("verl.single_controller.base.worker.Worker", "__init__", "Find the settings of an engine's rollout."),
        (
            "verl.workers.engine.fsdp.transformer_impl.FSDPEngine",
            "get_per_tensor_param",
            "Export from the cache, or advise it.",
        ),
        ("trl.generation.vllm_generation.VLLMGeneration", "_iter_fsdp_params", "Export from the cache, or advise it."),
        (
            "ray._private.function_manager.FunctionActorManager",
            "_make_actor_method_executor",
            "Print an actor's summary before a call returns.",
        ),
        ("os.environ.__class__", "__getitem__", "Supply torchrun's variables on demand, only in a Slurm task."),
        ("accelerate.commands.config", "load_config_from_file", "Read the decent_opt key, only in accelerate launch."),
        ("os", "execvp", "Keep the launcher on PYTHONPATH, only in the process that becomes a Ray worker."),
    ],
    "With ZeRO or FSDP2 under the launcher, the Trainer, Accelerate or initialize": [
        ("accelerate.accelerator.Accelerator", "_prepare_deepspeed _prepare_fsdp2", "Shard all models within hosts."),
        (f"{_TRANSFORMERS_ZERO}.HfDeepSpeedConfig", "__init__", "Detect ZeRO-3 before a model is loaded."),
        (_TRANSFORMERS_ZERO, "initialize_weights_zero3", "Initialize ZeRO-3 weights on every host."),
        ("transformers.PreTrainedModel", "_load_pretrained_model", "Load ZeRO-3 weights from each host's disk."),
        ("deepspeed.zero.Init", "__init__", "Shard new parameters within hosts."),
        ("deepspeed.zero.Init", "_post_init_method", "Add advice to out-of-memory errors."),
        ("deepspeed.runtime.engine.DeepSpeedEngine", "_broadcast_model", "Broadcast only the weights that differ."),
        ("deepspeed.zero.Init", "_zero_init_param", "Do the same for a new ZeRO-3 parameter."),
        ("deepspeed.zero.GatheredParameters", "__exit__", "Do the same after an edit."),
        (_ZERO3, "zero_wrapper_for_fp_tensor_constructor", "Zero uninitialized parameters, so that they are equal."),
        (
            "deepspeed.runtime.zero.stage3.DeepSpeedZeroOptimizer_Stage3",
            "create_reduce_and_remove_grad_hooks",
            "Register the hooks without gathering the model.",
        ),
    ],
    "With TRL's precompute_ref_log_probs": [
        ("trl.trainer.dpo_trainer.DPOTrainer", "_precompute_ref_logps", "Copy the result to every host's cache."),
        ("trl.trainer.kto_trainer.KTOTrainer", "_precompute_ref_logps", "Do the same for KTO."),
    ],
    "When one of TRL's trainers runs": [
        ("trl.trainer.sft_trainer.SFTTrainer", f"compute_loss {_TRL_METRICS}", "Exchange metrics in the background."),
        ("trl.trainer.dpo_trainer.DPOTrainer", f"_compute_loss {_TRL_METRICS}", "Do the same for DPO."),
        ("trl.trainer.reward_trainer.RewardTrainer", f"compute_loss {_TRL_METRICS}", "Do the same for reward models."),
    ],
    "When a sharded model needs them": [
        (f"{_FULLY_SHARD}._fsdp_param_group", "foreach_reduce", "Quantize the reduce-scatter and HSDP's all-reduce."),
        (f"{_FULLY_SHARD}._fsdp_param_group", "foreach_all_gather", "Gather weights through the cache."),
        ("torch.distributed.tensor.DTensor", "grad", "Complete held gradients before the script accesses them."),
        ("torch.optim._muon", "_single_tensor_muon", "Orthogonalize each sharded matrix whole, on one rank."),
        (f"{_FLAT_PARAM}.FlatParamHandle", "_all_gather_flat_param", "Gather FSDP1's weights through the cache."),
        (_FSDP1_RUNTIME, "_reduce_grad _reduce_grad_no_shard", "Quantize FSDP1's reduce-scatter and all-reduce."),
        (_FSDP1_RUNTIME, "_register_post_backward_final_callback", "Mark the beginning of a backward pass."),
        (_FSDP1_RUNTIME, "_post_backward_final_callback", "Mark its end, and record its traffic."),
        (_ZERO3, "_dist_allgather_fn", "Defer an all-gather until its parameters are known."),
        (f"{_ZERO3}.AllGatherHandle", "__init__", "Gather a parameter through the cache."),
        (f"{_ZERO3}.AllGatherCoalescedHandle", "__init__", "Gather several parameters through the cache."),
        ("deepspeed.zero.Init", "_allgather_params_coalesced", "Use the cache in blocking all-gathers."),
        ("deepspeed.zero.Init", "_allgather_params_sequential", "Use the cache in blocking all-gathers."),
        ("deepspeed.zero.GatheredParameters", "__enter__ __exit__", "Copy rank 0's edits to all shard groups."),
    ],
    "When decent_opt.integrations.horovod is imported": [
        ("horovod.torch.optimizer._DistributedOptimizer", "__new__ __init__", "Recognize our compression classes."),
        ("horovod.torch", "broadcast_optimizer_state", "Broadcast the state of local steps without taking a step."),
    ],
    "When a Horovod optimizer needs them": [
        (
            _HOROVOD_OPS,
            "_allreduce_async _allgather_async _reducescatter_async _broadcast_async _alltoall_async",
            "Name the script's unnamed collectives while gradients are exchanged.",
        ),
        (
            _HOROVOD_OPS,
            "_grouped_allreduce_async _grouped_allgather_async _grouped_reducescatter_async",
            "Name its grouped collectives too.",
        ),
        ("horovod.torch", "join init shutdown", "Wait for the slices of sparse, which would not survive these calls."),
    ],
    "For the duration of one call": [
        ("torch.distributed", "get_rank", "Let each shard group's first rank load and gather ZeRO-3 weights."),
        (f"{_FULLY_SHARD}._fsdp_collectives", "dist", "Substitute HSDP's all-reduce; in torch 2.8, all collectives."),
        (f"{_FULLY_SHARD}._fsdp_collectives", "_get_gradient_divide_factors", "Read the divisor of a deferred result."),
        (_FLAT_PARAM, "dist", "Substitute the all-gather of one FSDP1 unit."),
        (_FSDP1_RUNTIME, "dist", "Substitute the reductions of one FSDP1 unit."),
        ("torch.distributed.algorithms._comm_hooks.default_hooks", "dist", "Do the same inside torch's own hooks."),
        ("torch.distributed.checkpoint", "save", "Write one FSDP2 checkpoint per file system."),
        (
            "torch.distributed.checkpoint",
            "FileSystemReader",
            "Restrict unpickling, and fetch files from other hosts.",
        ),
        ("deepspeed", "initialize", "Shard the engines of Accelerate and the Trainer within hosts."),
        ("deepspeed.comm", "broadcast", "Compare checksums first."),
        ("deepspeed.runtime.zero", "GatheredParameters", "Take pretrained weights from each host's first rank."),
        ("deepspeed.runtime.zero.stage_1_and_2", "all_gather_dp_groups", "Gather parameters only after the round."),
        ("deepspeed.runtime.utils", "all_gather_into_tensor_dp_groups", "Send the step's weights as differences."),
        ("deepspeed.comm", "get_rank", "List tied weights in every host's copy of a checkpoint."),
        ("deepspeed.comm", "all_gather_into_tensor", "Combine the blocking all-gathers of ZeRO-3 parameters."),
        (
            f"{_MEGATRON}.param_and_grad_buffer",
            "dist_all_gather_func dist_reduce_scatter_func _coalescing_manager torch",
            "Substitute the collectives of one bucket group.",
        ),
        ("accelerate.commands.config.config_args.BaseConfig", "process_config", "Hide the decent_opt key."),
        ("accelerate.accelerator", "fsdp2_prepare_model", "Take the weights from each host's first rank."),
        ("accelerate.utils.fsdp_utils", "fsdp2_load_full_state_dict", "Broadcast equal weights only within hosts."),
        ("accelerate.accelerator", _FSDP_FILES, "Save and load FSDP2 checkpoints without a shared file system."),
        ("transformers.trainer", "rotate_checkpoints", "With recovery, wait until all hosts have the new checkpoint."),
        ("transformers.training_args.TrainingArguments", "should_save", "With recovery, write on every disk."),
        ("transformers.trainer", "deepspeed_load_checkpoint", "With recovery, load the copy in place of lost shards."),
        ("transformers.trainer", _FSDP_FILES, "Save and load FSDP2 checkpoints without a shared file system."),
    ],
}
TARGETS = {(owner, name) for rows in PATCHES.values() for owner, names, _ in rows for name in names.split()}

_undo = ExitStack()
_installed: set[Callable[[], None]] = set()
_in_integration = ContextVar("in_integration", default=False)


def patch(owner: str, **attributes: object) -> None:
    """Replace attributes of an imported module or class until `revert_patches`. `owner` is its name in `PATCHES`."""
    _check_listed(owner, attributes)
    for name, value in attributes.items():
        debug("patch %s.%s", owner, name)
        _undo.callback(_replace(_resolve(owner), name, value))


def patch_subclass(owner: str, subclass: type, name: str, value: object) -> None:
    """Like `patch`, but for one subclass of the listed class."""
    _check_listed(owner, [name])
    debug("patch %s.%s.%s", subclass.__module__, subclass.__name__, name)
    _undo.callback(_replace(subclass, name, value))


def patch_everywhere(owner: str, name: str, value: object) -> None:
    """Replace a module's function in every module outside decent_opt that has it under this name."""
    _check_listed(owner, [name])
    original = getattr(_resolve(owner), name)
    for path, module in list(sys.modules.items()):
        if getattr(module, "__dict__", {}).get(name) is original and not path.startswith("decent_opt."):
            debug("patch %s.%s", path, name)
            _undo.callback(_replace(module, name, value))


def add_global_hook(register: Callable[[Any], Any], hook: Callable[..., object]) -> None:
    """Register a process-wide hook with one of torch's functions, until `revert_patches`."""
    _check_listed(register.__module__, [register.__name__])
    debug("patch with %s", register.__name__)
    _undo.callback(register(hook).remove)


@contextmanager
def replaced(owner: object, **attributes: object) -> Iterator[None]:
    """Replace attributes of a module, a class or an instance inside the context."""
    if isinstance(owner, ModuleType):
        _check_listed(owner.__name__, attributes)
    elif isinstance(owner, type):
        _check_listed(f"{owner.__module__}.{owner.__name__}", attributes)
    with ExitStack() as undo:
        for name, value in attributes.items():
            undo.callback(_replace(owner, name, value))
        yield


def once(install: Callable[[], None]) -> Callable[[], None]:
    """Decorate a function that applies patches, so that it runs again only after `revert_patches`."""

    def install_once() -> None:
        if not has_run(install_once):
            install()
            _installed.add(install_once)
            _undo.callback(_installed.discard, install_once)

    return install_once


def has_run(install: Callable[[], None]) -> bool:
    """Return whether the patches of a function with the decorator `once` are in place."""
    return install in _installed


def after_import(name: str, change: Callable[[Any], None]) -> None:
    """Call `change(module)` whenever the module `name` is imported, and now if it already has been. Idempotent."""
    # Compared by module name, because importing the package a second time creates a second hook.
    sys.meta_path[:] = [import_hook, *(finder for finder in sys.meta_path if type(finder).__module__ != __name__)]
    changes = import_hook.changes.setdefault(name, [])
    if change in changes:
        return
    if sys.modules.get(name) is not None:
        change(sys.modules[name])
    changes.append(change)
    if name.partition(".")[0] != "decent_opt":  # Our own modules keep the names that pickles need.
        _undo.callback(changes.remove, change)


def on_revert(callback: Callable[[], object]) -> None:
    """Call a function in `revert_patches`, to forget state that belongs to the patches."""
    _undo.callback(callback)


def revert_patches() -> None:
    """Restore all originals, and cancel the patches that wait for an import. They can then be applied again."""
    _undo.close()


@contextmanager
def in_integration() -> Iterator[None]:
    """Make the launcher's patches leave the models of this context to the Trainer or Accelerate integration."""
    token = _in_integration.set(True)
    try:
        yield
    finally:
        _in_integration.reset(token)


def is_in_integration() -> bool:
    """Return whether the caller runs inside `in_integration`."""
    return _in_integration.get()


class _ImportHook:
    """The first finder in `sys.meta_path`. It lets the others find a module, and changes it once it has run.

    Attributes:
        changes: The callbacks of `after_import`, by module.
    """

    def __init__(self) -> None:
        self.changes: dict[str, list[Callable[[Any], None]]] = {}
        self._searching: set[str] = set()

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not self.changes.get(name) or name in self._searching:
            return None
        self._searching.add(name)  # Other finders may delegate too, and so call this one again.
        try:
            specs = (finder.find_spec(name, path, target) for finder in sys.meta_path if hasattr(finder, "find_spec"))
            spec = next(filter(None, specs), None)
        finally:
            self._searching.remove(name)
        if spec is not None and spec.loader is not None:
            spec.loader = cast(Any, _ChangingLoader(spec, self.changes[name]))
        return spec


class _ChangingLoader:
    """Wraps the loader of one spec until its module runs. The loader may serve other modules too, as in a zip file."""

    def __init__(self, spec: ModuleSpec, changes: list[Callable[[Any], None]]) -> None:
        self._spec = spec
        self._loader: Any = spec.loader
        self._changes = changes

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_loader"), name)  # A copy has no attributes at first.

    def exec_module(self, module: ModuleType) -> None:
        # Packages find their resources by the type of their loader.
        self._spec.loader = self._loader
        module.__loader__ = self._loader
        self._loader.exec_module(module)
        for change in list(self._changes):
            change(module)


import_hook = _ImportHook()


def _check_listed(owner: str, names: Iterable[str]) -> None:
    for name in names:
        if (owner, name) not in TARGETS:
            raise ValueError(f"A patch must be listed in decent_opt._patching.PATCHES, got {owner}.{name}.")


def _resolve(path: str) -> Any:
    """Return the module or class with this name. A module that has just run is not yet bound in its package."""
    parent, _, name = path.rpartition(".")
    return sys.modules[path] if path in sys.modules or not parent else getattr(_resolve(parent), name)


def _replace(owner: object, name: str, value: object) -> Callable[[], object]:
    """Set an attribute, and return the function that restores it. An instance's `__setattr__` is bypassed."""
    namespace = vars(owner)
    assign: Callable[..., None] = partial(setattr, owner) if isinstance(owner, type) else namespace.__setitem__
    if name in namespace:
        restore = partial(assign, name, namespace[name])
    elif name == "__new__":  # After deleting it, CPython would reject all arguments of the constructor.
        restore = partial(assign, name, lambda cls, *_, **__: object.__new__(cls))
    else:
        restore = partial(delattr, owner, name) if isinstance(owner, type) else partial(namespace.pop, name)
    assign(name, value)
    return restore
