"""The private attributes of other packages that decent-opt relies on, and the check that they exist.

Each integration has one declaration here and checks it when it starts. An untested version of a package thus fails with
one sentence at start-up, not with an `AttributeError` during training. The check does not communicate.
`tests/test_private_api.py` fails if the source uses a private name that is not declared.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from importlib import import_module
from operator import attrgetter
from typing import NoReturn

from decent_opt.errors import ConfigError

TESTED = {
    "torch": ("2.9.1", "2.13.0"),
    "transformers": ("4.57.6", "5.27.1"),
    "accelerate": ("1.10.1", "1.16.0"),
    "deepspeed": ("0.18.4", "0.19.8", "0.20.3"),
    "horovod": ("0.28.1",),
}


@dataclass(frozen=True)
class PrivateApi:
    """The attributes that one integration needs.

    Attributes:
        needs: For each module, the paths of attributes in it. `Class().name` stands for an attribute of the class's
            instances, and `a or b` for one whose name depends on the version.
    """

    needs: Mapping[str, tuple[str, ...]]

    def check(self, only: str | None = None) -> None:
        """Raise `ConfigError` if an attribute is missing.

        Args:
            only: The one module to check, for callers that run while its package is still being imported.
        """
        for module in self.needs if only is None else [only]:
            for path in self.needs[module]:
                if not any(_exists(module, option) for option in path.split(" or ")):
                    _raise_missing(module.partition(".")[0], f"{module}.{path.replace('()', '')}")


def check_instance(package: str, owner: str, instance: object, names: Iterable[str]) -> None:
    """Raise `ConfigError` if an object of a package lacks an attribute. `owner` names the object in the message."""
    for name in names:
        if not hasattr(instance, name):
            _raise_missing(package, f"{owner}.{name}")


def _exists(module: str, path: str) -> bool:
    path, _, of_instances = path.partition("().")
    try:
        found = attrgetter(path)(import_module(module))
    except AttributeError:
        return False
    except ModuleNotFoundError as error:
        if "." in (error.name or "") and f"{module}.".startswith(f"{error.name}."):
            return False
        raise  # The whole package or one of its own dependencies is not installed.
    return not of_instances or any(_mentions(base, of_instances) for base in found.__mro__[:-1])


def _mentions(cls: type, name: str) -> bool:
    """Return whether the file that defines a class uses `self.<name>`. At start-up there is no instance to ask."""
    try:
        source = inspect.getsource(import_module(cls.__module__))
    except (OSError, TypeError):  # Without a source file, assume that the attribute exists.
        return True
    return re.search(rf"self\.{name}\b", source) is not None


def _raise_missing(package: str, attribute: str) -> NoReturn:
    installed = import_module(package).__version__
    raise ConfigError(
        f"decent-opt needs {attribute}, which {package} {installed} does not have; install a version that it was "
        f"tested with ({', '.join(TESTED[package])}) or upgrade decent-opt."
    )


_FOREACH = (
    "abs abs_ add add_ addcdiv_ addcmul_ clamp_max_ clamp_min_ copy_ div_ lerp_ maximum_ minimum_ mul mul_ neg_ norm "
    "pow reciprocal_ sqrt_ sub_ zero_"
)

# What every method needs. It is checked by `import decent_opt`.
TORCH = PrivateApi(
    {
        "torch": (
            *(f"_foreach_{operation}" for operation in _FOREACH.split()),
            "_fused_sgd_",
            "Tensor._version",
            "amp.GradScaler._check_inf_per_device",
            "autograd._profiler_enabled",
            "nn.Module()._non_persistent_buffers_set",
            "optim.Optimizer()._optimizer_step_pre_hooks",
        ),
        "torch.distributed": (
            "ProcessGroup._device_types",
            "ProcessGroup._get_backend",
        ),
        "torch.distributed.distributed_c10d": (
            "_abort_process_group",
            "_get_default_store",
            "_new_process_group_helper",
            "_world.pg_group_ranks",
            "_world.pg_map",
            "BackendConfig.get_device_backend_map",
        ),
        "torch._C._distributed_c10d": ("Backend.Options._timeout",),
        "torch.utils._python_dispatch": ("is_traceable_wrapper_subclass",),
        "torch.utils._pytree": ("tree_map_only",),
    }
)

DDP = PrivateApi(
    {
        "torch.distributed": (
            "Reducer._check_reducer_finalized",
            "Reducer._rebuild_buckets",
            "Reducer._update_process_group",
        ),
        "torch.nn.parallel": (
            "DistributedDataParallel()._comm_hooks",
            "DistributedDataParallel()._join_config",
            "DistributedDataParallel()._static_graph_delay_allreduce_enqueued",
        ),
    }
)

FSDP = PrivateApi(
    {
        "torch.distributed.device_mesh": ("DeviceMesh._flatten",),
        "torch.distributed.fsdp": ("FSDPModule._get_fsdp_state",),
        "torch.distributed.fsdp._fully_shard._fsdp_common": (
            "DDPMeshInfo.replicate_mesh_dim",
            "DDPMeshInfo().replicate_process_group",
            "FSDPMeshInfo",
            "HSDPMeshInfo",
        ),
        "torch.distributed.fsdp._fully_shard._fsdp_param": (
            "FSDPParam.reset_sharded_param",
            "FSDPParam.unsharded_param",
            "FSDPParam()._module_info",
            "FSDPParam()._sharded_param_data",
            "FSDPParam()._unsharded_param",
            "FSDPParam().padded_sharded_param_size",
            "FSDPParam().sharded_param",
            "FSDPParam().sharded_size",
            "FSDPParam().unsharded_accumulated_grad",
        ),
        "torch.distributed.fsdp._fully_shard._fsdp_param_group": (
            "FSDPParamGroup.post_backward",
            "FSDPParamGroup().fsdp_params",
            "FSDPParamGroup().mesh_info",
            "FSDPParamGroup().modules",
        ),
        "torch.distributed.fsdp._fully_shard._fsdp_state": (
            "FSDPState._lazy_init",
            "FSDPState._root_post_backward_final_callback",
            "FSDPState()._fsdp_param_groups or FSDPState()._fsdp_param_group",
            "FSDPState()._is_root",
            "FSDPState()._modules",
        ),
        "torch.distributed.tensor": ("DTensor._local_tensor",),
        "torch.nn": ("Module()._buffers", "Module()._modules"),
        "torch.optim._muon": ("_adjust_lr", "_zeropower_via_newtonschulz", "Muon._init_group"),
    }
)

# What `decent-opt run` patches or reads in every script, besides the needs of the script's framework.
LAUNCHER = PrivateApi(
    {
        "torch": (
            "Tensor._make_wrapper_subclass",
            "amp.GradScaler()._per_optimizer_states",
            "autograd._unsafe_preserve_version_counter",
        ),
        "torch._C._distributed_c10d": ("Backend._get_sequence_number_for_group",),
        "torch.nn.parallel": ("DistributedDataParallel._lazy_init", "DistributedDataParallel()._comm_hooks"),
    }
)

ACCELERATE = PrivateApi(
    {
        "accelerate.accelerator": (
            "Accelerator._prepare_deepspeed",
            "Accelerator._prepare_fsdp2",
            "Accelerator()._custom_objects",
            "Accelerator()._load_model_state_pre_hook",
            "Accelerator()._models",
            "Accelerator()._optimizers",
            "Accelerator()._save_model_state_pre_hook",
        ),
        "accelerate.state": ("PartialState._prepare_backend",),
    }
)

TRANSFORMERS = PrivateApi(
    {
        "transformers.trainer": (
            "Trainer._get_output_dir",
            "Trainer._load_best_model",
            "Trainer._load_optimizer_and_scheduler",
            "Trainer._maybe_log_save_evaluate",
            "Trainer._save_checkpoint",
            "Trainer._save_optimizer_and_scheduler",
            "Trainer._save_rng_state",
        ),
        "transformers.training_args": ("TrainingArguments._setup_devices",),
    }
)

# The attributes of an engine and its optimizer depend on the config. They are checked with `check_instance` as soon as
# the engine is built, by the classes in `integrations/_internal/deepspeed/` that read them.
DEEPSPEED = PrivateApi(
    {
        "deepspeed.ops": ("__compatible_ops__",),
        "deepspeed.runtime.config_utils": ("dict_raise_error_on_duplicate_keys",),
        "deepspeed.runtime.engine": (
            "DeepSpeedEngine._broadcast_model",
            "DeepSpeedEngine._take_model_step",
            "DeepSpeedEngine._zero3_consolidated_16bit_state_dict",
        ),
        "deepspeed.runtime.zero.partition_parameters": ("Init._post_init_method", "Init._zero_init_param"),
        "deepspeed.runtime.zero.stage3": (
            "DeepSpeedZeroOptimizer_Stage3._reassign_or_swap_out_partitioned_parameters",
        ),
        "deepspeed.runtime.zero.stage_1_and_2": ("all_gather_dp_groups",),
    }
)

HOROVOD = PrivateApi(
    {
        "horovod.torch.optimizer": (
            "_DistributedOptimizer._allreduce_grad_async",
            "_DistributedOptimizer._sparse_allreduce_grad_async",
            "_DistributedOptimizer()._compression",
            "_DistributedOptimizer()._groups",
            "_DistributedOptimizer()._parameter_names",
            "_DistributedOptimizer()._requires_update",
        ),
    }
)

# `RankPool` clears the cache of DTensor's shardings. torch 2.9 has no function for this.
DTENSOR_CACHE = PrivateApi(
    {"torch.distributed.tensor": ("debug._clear_sharding_prop_cache or DTensor._op_dispatcher.sharding_propagator",)}
)
