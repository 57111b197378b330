"""The private attributes of other packages that decent-opt relies on, and the check that they exist.

Each feature has one declaration here and checks it when it starts. An untested version of a package thus fails with one
sentence at start-up, not with an `AttributeError` during training, and all other features keep working. The check looks
attributes up on the real modules, classes and objects, and does not communicate.
`tests/test_private_api.py` fails if the source uses a private name that is not declared.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from operator import attrgetter
from typing import NoReturn

from decent_opt.errors import Unsupported

TESTED = {
    "torch": ("2.8.0", "2.13.0", "2.16.0"),
    "transformers": ("4.57.6", "5.27.1"),
    "accelerate": ("1.10.1", "1.16.0"),
    "deepspeed": ("0.18.4", "0.19.8", "0.20.3", "0.20.4"),
    "horovod": ("0.28.1",),
    "megatron": ("0.16.1", "0.21.0"),
    "ray": ("2.61.0",),
    "trl": ("1.16.0", "1.21.1"),
    "verl": ("0.9.1",),
}


@dataclass(frozen=True)
class PrivateApi:
    """The attributes that one feature needs.

    Attributes:
        feature: The feature's name in the error message.
        needs: For each module, the paths of attributes in it. `Class().name` stands for an attribute of the class's
            instances, and `a or b` for one whose name depends on the version.
    """

    feature: str
    needs: Mapping[str, tuple[str, ...]]

    def check(self, *instances: object) -> None:
        """Raise `ConfigError` if an attribute is missing.

        Args:
            instances: The objects that the feature is about to use. `Class().name` is looked up on those of that class.
        """
        for name in self._missing(instances):
            _raise_missing(name.partition(".")[0], f"{name} for {self.feature}")

    def is_available(self, *instances: object) -> bool:
        """Return whether `check` would pass, for a feature that some supported versions lack."""
        return not any(self._missing(instances))

    def _missing(self, instances: Sequence[object]) -> Iterator[str]:
        for module, paths in self.needs.items():
            for path in paths:
                if not any(_exists(module, option, instances) for option in path.split(" or ")):
                    yield f"{module}.{path.replace('()', '')}"


def check_instance(package: str, owner: str, instance: object, names: Iterable[str]) -> None:
    """Raise `ConfigError` if an object of a package lacks an attribute. `owner` names the object in the message."""
    for name in names:
        if not hasattr(instance, name):
            _raise_missing(package, f"{owner}.{name}")


def _exists(module: str, path: str, instances: Sequence[object]) -> bool:
    path, _, name = path.partition("().")
    try:
        found = attrgetter(path)(import_module(module))
    except AttributeError:
        return False
    except ModuleNotFoundError as error:
        if "." in (error.name or "") and f"{module}.".startswith(f"{error.name}."):
            return False
        raise  # The whole package or one of its own dependencies is not installed.
    if not name:
        return True
    # A property counts as present without being called, because it may have preconditions or side effects.
    return all(hasattr(type(item), name) or hasattr(item, name) for item in instances if isinstance(item, found))


def _raise_missing(package: str, need: str) -> NoReturn:
    installed = import_module("megatron.core" if package == "megatron" else package).__version__
    raise Unsupported(
        f"decent-opt needs {need}, which {package} {installed} does not have; install a version that it was "
        f"tested with ({', '.join(TESTED[package])}) or upgrade decent-opt.",
        package,
    )


def _foreach(operations: str) -> tuple[str, ...]:
    return tuple(f"_foreach_{operation}" for operation in operations.split())


def _members(owner: str, names: str) -> tuple[str, ...]:
    return tuple(f"{owner}.{name}" for name in names.split())


# -- torch ---------------------------------------------------------------------------------------------------------

PROCESS_GROUPS = PrivateApi(
    "communication over torch.distributed",
    {
        "torch.distributed": ("ProcessGroup._device_types", "ProcessGroup._get_backend"),
        "torch.distributed.distributed_c10d": (
            "_abort_process_group",
            "_coalescing_manager",
            "_get_default_store",
            "_get_default_timeout",
            "_new_process_group_helper",
            "_world.pg_group_ranks",
            "_world.pg_map",
            "BackendConfig.get_device_backend_map",
            "ProcessGroup.set_timeout or _set_pg_timeout",
        ),
        "torch._C._distributed_c10d": (
            "Backend.Options._timeout",
            *_members("ProcessGroupGloo._Options", "_devices _threads"),
        ),
    },
)

ALLREDUCE = PrivateApi("the quantized all-reduce", {"torch": _foreach("add_ copy_ mul_ norm sub_ zero_")})

SPARSE = PrivateApi("sparse", {"torch.amp": ("GradScaler()._scale", "GradScaler()._per_optimizer_states")})

OPTIMIZER_UPDATES = PrivateApi(
    "sparse", {"torch.optim": ("Optimizer()._optimizer_step_pre_hooks", "Optimizer()._optimizer_step_post_hooks")}
)

END_OF_BACKWARD = PrivateApi(
    "averaging gradients outside DDP",
    {"torch": ("_C._current_autograd_node", "_C._current_graph_task_id", "autograd.Variable._execution_engine")},
)

LOCAL_STEPS = PrivateApi(
    "methods with local steps",
    {
        "torch": (
            *_foreach("add add_ addcdiv_ addcmul_ clamp_min_ copy_ lerp_ maximum_"),
            *_foreach("mul mul_ neg_ norm pow reciprocal_ sqrt_ sub_ zero_"),
            "_fused_sgd_",
            "Tensor._version",
        ),
    },
)

CHECKPOINTS = PrivateApi("saving checkpoints", {"torch.distributed.checkpoint.filesystem": ("_StorageInfo",)})

COMPRESSED_GRADIENTS = PrivateApi("compressed gradients", {"torch": _foreach("add_ copy_")})

BUFFERS = PrivateApi("synchronizing buffers", {"torch.nn": ("Module()._non_persistent_buffers_set",)})

BLOCKS = PrivateApi("m/n blocks", {"torch": (*_foreach("add_ div_ lerp_ mul_ sub_"), "Tensor._version")})

# `RankPool` clears the cache of DTensor's shardings. torch 2.8 and 2.9 have no function for this.
DTENSOR_CACHE = PrivateApi(
    "RankPool",
    {"torch.distributed.tensor": ("debug._clear_sharding_prop_cache or DTensor._op_dispatcher.sharding_propagator",)},
)

# -- DDP -----------------------------------------------------------------------------------------------------------

DDP_NO_SYNC = PrivateApi(
    "turning off DDP's all-reduce",
    {
        "torch.distributed": ("Reducer._rebuild_buckets",),
        "torch.nn.parallel": ("DistributedDataParallel()._static_graph_delay_allreduce_enqueued",),
    },
)

DDP_HOOKS = PrivateApi(
    "finding a script's DDP communication hook",
    {"torch.nn.parallel": ("DistributedDataParallel._get_ddp_logging_data", "DistributedDataParallel()._comm_hooks")},
)

# Without it, `quantized_hook` recognizes this reducer only in the first backward pass.
DDP_PYTHON_REDUCER = PrivateApi(
    "recognizing DDP's Python reducer", {"torch.nn.parallel": ("DistributedDataParallel()._use_python_reducer",)}
)

DDP_BROADCAST = PrivateApi("skipping DDP's broadcast", {"torch.distributed.utils": ("_sync_params_and_buffers",)})

SCALED_STEPS = PrivateApi(
    "scale_steps", {"torch.optim": ("Optimizer()._optimizer_step_pre_hooks", "Optimizer()._optimizer_step_post_hooks")}
)
GOSSIP_HOOK = PrivateApi("gossip_hook", {"torch.optim": ("Optimizer()._optimizer_step_pre_hooks",)})

HOST_GRADIENTS = PrivateApi(
    "hosts as workers",
    {
        "torch": (
            "_C._storage_Use_Count",
            "_foreach_div_",
            "amp.GradScaler()._per_optimizer_states",
            "Tensor._base",
            "Tensor._version",
            "UntypedStorage._cdata",
        ),
        "torch._C._distributed_c10d": ("Backend._get_sequence_number_for_group", "Reducer._rebuild_buckets"),
    },
)

# -- FSDP2 ---------------------------------------------------------------------------------------------------------

KEPT_GRADIENTS = PrivateApi(
    "deferring gradients that exist already",
    {"torch": ("Tensor._base", "Tensor._use_count", "UntypedStorage._cdata", "_C._storage_Use_Count")},
)

_FULLY_SHARD = "torch.distributed.fsdp._fully_shard"

FSDP = PrivateApi(
    "FSDP2",
    {
        "torch.distributed.device_mesh": ("DeviceMesh._flatten",),
        "torch.distributed.fsdp": ("FSDPModule._get_fsdp_state",),
        f"{_FULLY_SHARD}._fsdp_common": ("DDPMeshInfo.replicate_mesh_dim", "FSDPMeshInfo", "HSDPMeshInfo"),
        f"{_FULLY_SHARD}._fsdp_param": ("FSDPParam().sharded_param",),
        f"{_FULLY_SHARD}._fsdp_param_group": (
            "FSDPParamGroup().fsdp_params",
            "FSDPParamGroup().mesh_info",
            "FSDPParamGroup().modules",
        ),
        f"{_FULLY_SHARD}._fsdp_state": ("FSDPState()._fsdp_param_groups or FSDPState()._fsdp_param_group",),
    },
)

FSDP_ALLREDUCE = PrivateApi(
    "the quantized all-reduce with FSDP2",
    {
        f"{_FULLY_SHARD}._fsdp_collectives": ("dist", "_div_if_needed", "_get_gradient_divide_factors"),
        f"{_FULLY_SHARD}._fsdp_common": ("DDPMeshInfo().replicate_process_group",),
        f"{_FULLY_SHARD}._fsdp_param": (
            "FSDPParam().padded_sharded_param_size",
            "FSDPParam().sharded_size",
            "FSDPParam()._param_fqn",
        ),
        f"{_FULLY_SHARD}._fsdp_param_group": ("foreach_reduce", "FSDPParamGroup()._all_reduce_hook"),
        f"{_FULLY_SHARD}._fsdp_state": ("FSDPState._root_post_backward_final_callback", "FSDPState()._state_ctx"),
    },
)

FSDP_COLLECTIVES = PrivateApi(
    "FSDP2 across hosts",
    {
        "torch": ("Tensor._post_accumulate_grad_hooks",),
        f"{_FULLY_SHARD}._fsdp_collectives": ("dist", "_div_if_needed", "_get_gradient_divide_factors"),
        f"{_FULLY_SHARD}._fsdp_param": (
            "FSDPParam._sharded_local_tensor",
            *_members("FSDPParam()", "_sharded_param_data padded_sharded_param_size sharded_size sharded_state"),
        ),
        f"{_FULLY_SHARD}._fsdp_param_group": (
            "foreach_all_gather",
            "foreach_reduce",
            *_members("FSDPParamGroup()", "_all_reduce_hook _partial_reduce_output"),
        ),
        f"{_FULLY_SHARD}._fsdp_state": (
            *_members("FSDPState", "_pre_backward _root_post_backward_final_callback"),
            "FSDPState()._state_ctx",
        ),
    },
)

FSDP_LOCAL_STEPS = PrivateApi(
    "local steps with FSDP2",
    {
        f"{_FULLY_SHARD}._fsdp_param": (
            "FSDPParam.reset_sharded_param",
            "FSDPParam()._module_info",
            "FSDPParam()._sharded_param_data",
            "FSDPParam().mp_policy",
        ),
        "torch.distributed.tensor": ("DTensor._local_tensor",),
    },
)

FSDP_EXPORT = PrivateApi(
    "exporting FSDP2's weights",
    {
        "torch.nn": (
            *_members("Module()", "_modules _non_persistent_buffers_set _save_to_state_dict"),
            *_members("Module()", "_state_dict_hooks _state_dict_pre_hooks"),
        ),
        f"{_FULLY_SHARD}._fsdp_param": (
            *_members("FSDPParam()", "_module_info _orig_size _sharded_param_data fsdp_placement"),
            *_members("FSDPParam()", "is_dtensor mp_policy padded_sharded_param_size sharded_size"),
        ),
        f"{_FULLY_SHARD}._fsdp_param_group": ("FSDPParamGroup().device",),
    },
)

FSDP_MUON = PrivateApi(
    "Muon with FSDP2",
    {"torch.optim._muon": ("_adjust_lr", "_zeropower_via_newtonschulz", "_single_tensor_muon")},
)

FSDP_ISLANDS = PrivateApi(
    "elastic training with FSDP2",
    {"torch.nn": ("Module()._buffers", "Module()._modules", "Module()._non_persistent_buffers_set")},
)

FSDP_FILES = PrivateApi("Accelerate's FSDP2 checkpoints", {"torch.utils._pytree": ("tree_map_only",)})

# -- FSDP1 ---------------------------------------------------------------------------------------------------------

FSDP1 = PrivateApi(
    "FSDP1",
    {
        "torch.distributed.algorithms._comm_hooks.default_hooks": ("dist",),
        "torch.distributed.fsdp": _members(
            "FullyShardedDataParallel()",
            "_comm_hook _gradient_predivide_factor _gradient_postdivide_factor _handle compute_device",
        ),
        "torch.distributed.fsdp._flat_param": (
            "dist",
            *_members("FlatParamHandle", "_all_gather_flat_param prepare_gradient_for_backward"),
            *_members("FlatParamHandle", "_use_sharded_grad_views _writeback_orig_params sharded_grad unshard_grad"),
            *_members("FlatParamHandle()", "_fwd_bwd_param_dtype _skip_writeback_check _training_state"),
            *_members("FlatParameter()", "_is_padding_mask _numels_with_padding _param_infos _params"),
            *_members("FlatParameter()", "_shapes _shard_param_infos"),
        ),
        "torch.distributed.fsdp._runtime_utils": (
            "dist",
            "_div_if_needed",
            "_post_backward_final_callback",
            "_reduce_grad",
            "_reduce_grad_no_shard",
            "_register_post_backward_final_callback",
        ),
    },
)

FSDP1_EXPORT = PrivateApi(
    "exporting FSDP1's weights",
    {
        "torch.distributed.fsdp": ("FullyShardedDataParallel()._handle",),
        "torch.distributed.fsdp._flat_param": (
            *_members("FlatParamHandle()", "_fwd_bwd_param_dtype _get_unflat_views needs_unshard"),
            *_members("FlatParameter()", "_is_padding_mask _local_shard _numels_with_padding"),
            *_members("FlatParameter()", "_fsdp_flattened _param_infos _shared_param_infos"),
        ),
        "torch.distributed.fsdp._runtime_utils": ("_lazy_init", "_reshard", "_unshard"),
    },
)

FSDP1_HYBRID = PrivateApi(
    "FSDP1's hybrid strategies", {"torch.distributed.fsdp": ("FullyShardedDataParallel()._inter_node_pg",)}
)

# FSDP1 sets these attributes only in its first pass.
FSDP1_SHARDS = PrivateApi(
    "FSDP1 across hosts",
    {
        "torch.distributed.fsdp._flat_param": (
            "FlatParamHandle()._has_optim_in_backward",
            "FlatParameter()._local_shard",
        )
    },
)

# -- the launcher --------------------------------------------------------------------------------------------------

LAUNCHER_DDP = PrivateApi(
    "an unmodified DDP script",
    {
        "torch.nn.parallel": (
            "DistributedDataParallel._lazy_init",
            "DistributedDataParallel._register_builtin_comm_hook",
            "DistributedDataParallel()._comm_hooks",
        ),
    },
)

LAUNCHER_FSDP = PrivateApi(
    "an unmodified FSDP2 script",
    {f"{_FULLY_SHARD}._fsdp_state": ("FSDPState._lazy_init", "FSDPState()._is_root", "FSDPState()._modules")},
)

LAUNCHER_FSDP1 = PrivateApi(
    "an unmodified FSDP1 script",
    {
        "torch.distributed.fsdp.fully_sharded_data_parallel": (
            "_root_pre_forward",
            "FullyShardedDataParallel()._is_root",
        )
    },
)

# -- Accelerate and transformers -----------------------------------------------------------------------------------

ACCELERATE = PrivateApi(
    "Accelerate",
    {
        "accelerate.accelerator": (
            "Accelerator()._custom_objects",
            "Accelerator()._load_model_state_pre_hook",
            "Accelerator()._models",
            "Accelerator()._optimizers",
            "Accelerator()._save_model_state_pre_hook",
        ),
    },
)

ACCELERATE_CPU = PrivateApi("Accelerate without a GPU", {"accelerate.state": ("PartialState._prepare_backend",)})

ACCELERATE_FSDP = PrivateApi("Accelerate with FSDP2", {"accelerate.accelerator": ("Accelerator._prepare_fsdp2",)})

ACCELERATE_DEEPSPEED = PrivateApi(
    "Accelerate with DeepSpeed", {"accelerate.accelerator": ("Accelerator._prepare_deepspeed",)}
)

TRANSFORMERS = PrivateApi(
    "the Trainer",
    {
        "transformers.trainer": (
            "Trainer._get_output_dir",
            "Trainer._load_best_model",
            "Trainer._load_from_checkpoint",
            "Trainer._load_optimizer_and_scheduler",
            "Trainer._maybe_log_save_evaluate",
            "Trainer._save_checkpoint",
            "Trainer._save_optimizer_and_scheduler",
            "Trainer._save_rng_state",
        ),
        "transformers.training_args": ("TrainingArguments._setup_devices",),
    },
)

RECOVERY = PrivateApi(
    "recovery",
    {"transformers.trainer": ("deepspeed_load_checkpoint", "rotate_checkpoints or Trainer._rotate_checkpoints")},
)

# -- reinforcement learning ----------------------------------------------------------------------------------------

RAY_ACTORS = PrivateApi(
    "the summary of Ray's actors",
    {"ray._private.function_manager": ("FunctionActorManager._make_actor_method_executor",)},
)

TRL_EXPORT = PrivateApi("cached_export", {"trl.generation.vllm_generation": ("VLLMGeneration._iter_fsdp_params",)})

VERL_EXPORT = PrivateApi("cached_export", {"verl.workers.engine.fsdp.transformer_impl": ("FSDPEngine()._qat_enabled",)})

# -- DeepSpeed and Horovod -----------------------------------------------------------------------------------------

# The attributes of an engine and its optimizer depend on the config. They are checked with `check_instance` as soon as
# the engine is built, by the classes in `integrations/_internal/deepspeed/` that read them.
DEEPSPEED = PrivateApi(
    "DeepSpeed",
    {
        "deepspeed.ops": ("__compatible_ops__",),
        "deepspeed.runtime.config_utils": ("dict_raise_error_on_duplicate_keys",),
        "deepspeed.runtime.engine": (
            "DeepSpeedEngine._broadcast_model",
            "DeepSpeedEngine._copy_recovery_script",
            "DeepSpeedEngine._get_shared_params",
            "DeepSpeedEngine._take_model_step",
            "DeepSpeedEngine._zero3_consolidated_16bit_state_dict",
        ),
    },
)

DEEPSPEED_BROADCASTS = PrivateApi(
    "skipping DeepSpeed's broadcasts",
    {
        "deepspeed.runtime.engine": ("DeepSpeedEngine._broadcast_model",),
        "deepspeed.runtime.zero.stage3": ("DeepSpeedZeroOptimizer_Stage3.create_reduce_and_remove_grad_hooks",),
        "deepspeed.runtime.zero.partition_parameters": (
            "Init._zero_init_param",
            "zero_wrapper_for_fp_tensor_constructor",
        ),
    },
)

_STAGE3 = "DeepSpeedZeroOptimizer_Stage3"

MEGATRON = PrivateApi(
    "Megatron's DistributedDataParallel",
    {
        "megatron.core.distributed": _members(
            "DistributedDataParallel()",
            "bucket_groups expert_parallel_bucket_groups expert_parallel_buffers dp_cp_group tp_group",
        ),
        "megatron.core.distributed.param_and_grad_buffer": (
            "_coalescing_manager",
            "dist_all_gather_func",
            "dist_reduce_scatter_func",
        ),
    },
)

ZERO_ACROSS_HOSTS = PrivateApi(
    "ZeRO across hosts",
    {
        "deepspeed.runtime.engine": _members(
            "DeepSpeedEngine()", "_config _reduce_non_expert_gradients _take_model_step"
        )
    },
)

ZERO3_WEIGHTS = PrivateApi(
    "the weight cache with ZeRO-3",
    {
        "deepspeed.runtime.zero.partition_parameters": (
            "_dist_allgather_fn",
            "AllGatherCoalescedHandle",
            "AllGatherHandle",
            "Init._allgather_params_coalesced",
        ),
    },
)

ZERO3_GRADIENTS = PrivateApi(
    "quantized gradients with ZeRO-3",
    {
        "torch": ("_chunk_cat",),
        "deepspeed.runtime.zero.stage3": (
            *_members(_STAGE3, f"_{_STAGE3}__avg_scatter_grads _{_STAGE3}__reduce_and_partition_ipg_grads"),
            *_members(_STAGE3, "_get_fp32_grad_state_partition get_fp32_grad_partitions"),
            *_members(_STAGE3, "independent_gradient_partition_epilogue partition_grads"),
            *_members(f"{_STAGE3}()", "ipg_buckets reduce_and_partition_stream reduce_scatter"),
        ),
    },
)

# Without these, as before DeepSpeed 0.20, Muon runs unchanged, with a warning that its gradients are not compressed.
ZERO3_MUON = PrivateApi(
    "Muon with ZeRO-3",
    {
        "deepspeed.runtime.zero.muon.original_muon": ("muon_update",),
        "deepspeed.runtime.zero.stage3": (
            *_members(_STAGE3, "_apply_muon_to_accumulated_grads _create_momentum_buffer"),
            *_members(f"{_STAGE3}()", "muon_beta muon_ns_method save_muon_momentum_buffer_in_memory"),
            *_members(f"{_STAGE3}()", "sub_groups_lacking_loss_scale sub_groups_using_muon"),
        ),
    },
)

ZERO2_WEIGHTS = PrivateApi(
    "weight differences with ZeRO-1 and ZeRO-2",
    {
        "deepspeed.runtime.bf16_optimizer": ("BF16_Optimizer().bf16_groups_flat",),
        "deepspeed.runtime.utils": ("all_gather_into_tensor_dp_groups",),
        "deepspeed.runtime.zero.stage_1_and_2": ("DeepSpeedZeroOptimizer().bit16_groups_flat",),
    },
)

ZERO2_GRADIENTS = PrivateApi(
    "quantized gradients with ZeRO-1 and ZeRO-2",
    {
        "deepspeed.runtime.zero.stage_1_and_2": (
            *_members("DeepSpeedZeroOptimizer", "_link_all_hp_params allreduce_and_scatter copy_grads_in_partition"),
            *_members("DeepSpeedZeroOptimizer", "independent_gradient_partition_epilogue reduce_ipg_grads"),
            *_members("DeepSpeedZeroOptimizer()", "all_grad_tensors grad_start_offset ipg_buckets"),
            *_members("DeepSpeedZeroOptimizer()", "sequence_parallel_size"),
            *_members(
                "DeepSpeedZeroOptimizer()",
                "param_to_partition_ids use_multi_rank_bucket_allreduce",
            ),
        ),
    },
)

DEEPSPEED_RESHARDING = PrivateApi(
    "sharding a ZeRO-3 model again", {"deepspeed.runtime.zero.partition_parameters": ("Init._zero_init_param",)}
)

ZERO_CHECKPOINTS = PrivateApi(
    "checkpoints of ZeRO across hosts",
    {
        "deepspeed.runtime.engine": (
            "DeepSpeedEngine._copy_recovery_script",
            "DeepSpeedEngine._get_shared_params",
            "DeepSpeedEngine._get_ckpt_name",
            "DeepSpeedEngine._get_all_zero_checkpoint_names",
            "DeepSpeedEngine._get_zero_ckpt_name",
            "DeepSpeedEngine._zero3_consolidated_16bit_state_dict",
        ),
    },
)

DEEPSPEED_REPARTITIONING = PrivateApi(
    "repartitioning a ZeRO checkpoint",
    {
        "deepspeed.runtime.engine": (
            "DeepSpeedEngine._get_all_ckpt_names",
            "DeepSpeedEngine._get_all_zero_checkpoint_names",
            "DeepSpeedEngine._get_all_zero_checkpoints",
            "DeepSpeedEngine._get_zero_param_shapes",
        ),
    },
)

DEEPSPEED_LOCAL_STEPS = PrivateApi(
    "local steps with DeepSpeed",
    {
        "deepspeed.runtime.zero.stage3": (
            "DeepSpeedZeroOptimizer_Stage3._reassign_or_swap_out_partitioned_parameters",
        ),
        "deepspeed.runtime.zero.stage_1_and_2": ("all_gather_dp_groups",),
    },
)

# Horovod copies the methods of `_DistributedOptimizer` into a subclass of the script's optimizer, so the attributes of
# that object are checked with `check_instance`.
HOROVOD = PrivateApi(
    "Horovod",
    {
        "horovod.torch.mpi_ops": (
            "_allreduce_async",
            "_allgather_async",
            "_reducescatter_async",
            "_broadcast_async",
            "_alltoall_async",
            "_grouped_allreduce_async",
            "_grouped_allgather_async",
            "_grouped_reducescatter_async",
        ),
        "horovod.torch.optimizer": (
            "_DistributedOptimizer._allreduce_grad_async",
            "_DistributedOptimizer._sparse_allreduce_grad_async",
        ),
    },
)
HOROVOD_OPTIMIZER = ("_compression", "_groups", "_parameter_names", "_requires_update")
