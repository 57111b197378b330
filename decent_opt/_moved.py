"""Keep old import paths and names working, for programs, copied recipes and pickles of earlier releases.

This is the only file that knows old names; `tests/released` lists those that must stay. After a move or a rename, add
a line to one of the tables:

    MODULES    `import decent_opt.rounds.worker` returns the module `decent_opt.worker.worker`, the same object
    PACKAGES   packages that no longer exist; each is imported as an empty package
    NAMES      classes, functions and constants that were renamed, or that left their module
    MEMBERS    methods and attributes that were renamed
    KEYWORDS   arguments that were renamed
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import partial, wraps
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from inspect import isfunction
from types import ModuleType
from typing import TYPE_CHECKING, Any

from decent_opt._patching import after_import, import_hook

if TYPE_CHECKING:
    from torch import Tensor

_PREFIX = "decent_opt."  # left out of all module names in the tables

# Old module -> current module.
MODULES: dict[str, str] = {
    "algorithms.gradient_allreduce.all_gather": "collectives.allreduce.all_gather",
    "algorithms.gradient_allreduce.batching": "collectives.scratch",
    "algorithms.gradient_allreduce.blocks": "collectives.allreduce.blocks",
    "algorithms.gradient_allreduce.exact": "worker.exact_gradients",
    "algorithms.gradient_allreduce.flatten": "collectives.allreduce.flatten",
    "algorithms.gradient_allreduce.intra_node": "collectives.allreduce.intra_node",
    "algorithms.gradient_allreduce.meter": "collectives.meter",
    "algorithms.gradient_allreduce.partition": "collectives.allreduce.partition",
    "algorithms.gradient_allreduce.quantized": "collectives.allreduce.quantized",
    "algorithms.gradient_allreduce.scratch": "collectives.scratch",
    "algorithms.gradient_allreduce.state": "collectives.state",
    "algorithms.sharded.all_gather": "collectives.sharded.all_gather",
    "algorithms.sharded.cache": "collectives.sharded.cache",
    "algorithms.sharded.collectives": "collectives.sharded.collectives",
    "algorithms.sharded.fast_path": "collectives.sharded.fast_path",
    "algorithms.sharded.group": "collectives.sharded.group",
    "algorithms.sharded.held": "collectives.sharded.held",
    "algorithms.sharded.host": "collectives.sharded.host",
    "algorithms.sharded.host_claims": "collectives.sharded.host_claims",
    "algorithms.sharded.layout": "collectives.sharded.layout",
    "algorithms.sharded.layout_cache": "collectives.sharded.layout",
    "algorithms.sharded.matrix_exchange": "collectives.sharded.matrix_exchange",
    "algorithms.sharded.memory": "collectives.sharded.memory",
    "algorithms.sharded.messages": "collectives.sharded.messages",
    "algorithms.sharded.outbox": "collectives.sharded.outbox",
    "algorithms.sharded.planned_updates": "collectives.sharded.planned_updates",
    "algorithms.sharded.reduce_scatter": "collectives.sharded.reduce_scatter",
    "algorithms.sharded.schedule": "collectives.sharded.schedule",
    "checkpoint.anew": "checkpoint.rank_local",
    "checkpoint.given": "checkpoint.collect",
    "checkpoint.lending": "checkpoint.transfer",
    "checkpoint.room": "checkpoint.disk_full",
    "checkpoint.source": "checkpoint.loading",
    "checkpoint_files": "checkpoint.files",
    "checkpoint_resized": "checkpoint.resized",
    "cli.config_deepspeed": "cli.config_files",
    "cli.doctor_checks": "cli.doctor.gpu_checks",
    "cli.doctor_cluster": "cli.doctor.cluster_checks",
    "cli.doctor_collectives": "cli.doctor.collective_benchmarks",
    "cli.doctor_gpu": "cli.doctor.gpu_checks",
    "cli.doctor_network": "cli.doctor.cluster_checks",
    "cli.doctor_sharded": "cli.doctor.sharded_runs",
    "cli.drawing": "cli.topology",
    "cli.plan_advice": "cli.plan.advice",
    "cli.plan_command": "cli.plan.advice",
    "cli.plan_file": "cli.plan.output",
    "cli.plan_model": "cli.plan.model_shape",
    "cli.plan_names": "cli.plan.options",
    "cli.plan_output": "cli.plan.output",
    "cli.plan_picture": "cli.plan.plot",
    "cli.plan_plot": "cli.plan.plot",
    "cli.plan_shown": "cli.plan.output",
    "cli.plan_tables": "cli.plan.output",
    "cli.topology_report": "cli.topology",
    "communication.alarm": "communication.watchdog",
    "communication.beside": "communication.message_thread",
    "communication.board": "communication.watchdog",
    "communication.by_host": "communication.hosts",
    "communication.host_transport": "communication.hosts",
    "communication.interface": "communication.network_interface",
    "communication.new_group": "communication.groups",
    "communication.roll_call": "communication.peer_loss",
    "communication.status_board": "communication.watchdog",
    "communication.survivors": "communication.peer_loss",
    "compressors_cli": "cli.compressors",
    "config.allowed": "config.fields",
    "config.hints": "config.sources",
    "config.kinds": "config.fields",
    "config.resolved": "config.merge",
    "config.unasked": "config.default_exchange",
    "config_cli": "cli.config",
    "config_sources": "config",
    "doctor": "cli.doctor.host_checks",
    "gossip.bucket_state": "buckets.compressed",
    "gossip.buckets": "buckets.bucket",
    "gossip.common": "algorithms.onebit.exchange",
    "gossip.common_moment": "algorithms.onebit.second_moment_sync",
    "gossip.compressed": "algorithms.cpd_sgdm.gossip",
    "gossip.drift": "algorithms.onebit.sgd_momentum",
    "gossip.exact": "buckets.collectives",
    "gossip.exchange": "algorithms.pd_sgdm.bucket_exchange",
    "gossip.finite": "buckets.bucket",
    "gossip.gpu_passes": "buckets.fused_ops",
    "gossip.host_copy": "buckets.host_copy",
    "gossip.hosts": "algorithms.pd_sgdm.gossip",
    "gossip.mail": "buckets.send_recv",
    "gossip.message": "buckets.message",
    "gossip.momentum_pull": "algorithms.onebit.first_moment",
    "gossip.notice": "buckets.message",
    "gossip.overlapped": "algorithms.pd_sgdm.gossip",
    "gossip.owners": "buckets.compressed_allreduce",
    "gossip.parts": "buckets.compressed",
    "gossip.passes": "buckets.fused_ops",
    "gossip.periodic": "algorithms.pd_sgdm.gossip",
    "gossip.retired": "_moved",
    "gossip.signs": "buckets.fused_ops",
    "gossip.squares": "algorithms.onebit.second_moment_sync",
    "gossip.turns": "buckets.bucket",
    "gossip.zeros": "buckets.fused_ops",
    "integrations._internal.autopatch.averaging": "integrations._internal.launcher.averaging",
    "integrations._internal.autopatch.ddp_scripts": "integrations._internal.launcher.ddp_scripts",
    "integrations._internal.autopatch.loops": "integrations._internal.launcher.loops",
    "integrations._internal.ddp.quantized_option": "integrations._internal.ddp.script_hooks",
    "integrations.accelerate_fsdp": "integrations._internal.hugging_face.accelerate_fsdp",
    "integrations.block_routes": "integrations._internal.ddp.block_routes",
    "integrations.bucket_layout": "integrations._internal.ddp.bucket_layout",
    "integrations.deepspeed_blocks": "integrations._internal.deepspeed.blocks",
    "integrations.deepspeed_checkpoint": "integrations._internal.deepspeed.checkpoint",
    "integrations.deepspeed_checks": "integrations._internal.deepspeed.checks",
    "integrations.deepspeed_engine": "integrations._internal.deepspeed.engine",
    "integrations.deepspeed_private": "integrations._internal.deepspeed.private_api",
    "integrations.deepspeed_start": "integrations._internal.deepspeed.init",
    "integrations.hook_state": "integrations._internal.ddp.hook_state",
    "integrations.horovod_compression": "integrations._internal.horovod.compression",
    "integrations.horovod_gather": "integrations._internal.horovod.gather",
    "integrations.horovod_transport": "integrations._internal.horovod.transport",
    "integrations.inside.ddp.block_routes": "integrations._internal.ddp.block_routes",
    "integrations.inside.ddp.bucket_layout": "integrations._internal.ddp.bucket_layout",
    "integrations.inside.ddp.hook_state": "integrations._internal.ddp.hook_state",
    "integrations.inside.ddp.host_choice": "integrations._internal.ddp.hosts",
    "integrations.inside.ddp.inside_host": "integrations._internal.ddp.hosts",
    "integrations.inside.ddp.silence": "integrations._internal.ddp.no_sync",
    "integrations.inside.deepspeed.blocks": "integrations._internal.deepspeed.blocks",
    "integrations.inside.deepspeed.carrier": "integrations._internal.deepspeed.master_optimizer",
    "integrations.inside.deepspeed.checkpoint": "integrations._internal.deepspeed.checkpoint",
    "integrations.inside.deepspeed.checks": "integrations._internal.deepspeed.checks",
    "integrations.inside.deepspeed.engine": "integrations._internal.deepspeed.engine",
    "integrations.inside.deepspeed.island": "integrations._internal.deepspeed.island",
    "integrations.inside.deepspeed.masters": "integrations._internal.deepspeed.master_weights",
    "integrations.inside.deepspeed.private": "integrations._internal.deepspeed.private_api",
    "integrations.inside.deepspeed.replicas": "integrations._internal.deepspeed.replicas",
    "integrations.inside.deepspeed.start": "integrations._internal.deepspeed.init",
    "integrations.inside.deepspeed.unread": "integrations._internal.deepspeed.config_guard",
    "integrations.inside.fsdp.groups": "integrations._internal.fsdp.groups",
    "integrations.inside.fsdp.muon": "integrations._internal.fsdp.muon",
    "integrations.inside.fsdp.shards": "integrations._internal.fsdp.shards",
    "integrations.inside.fsdp.whole": "integrations._internal.fsdp.full_model",
    "integrations.inside.horovod.compression": "integrations._internal.horovod.compression",
    "integrations.inside.horovod.gather": "integrations._internal.horovod.gather",
    "integrations.inside.horovod.transport": "integrations._internal.horovod.transport",
    "integrations.inside.hugging_face.accelerate_fsdp": "integrations._internal.hugging_face.accelerate_fsdp",
    "integrations.inside.hugging_face.accelerator_checks": "integrations._internal.hugging_face.checks",
    "integrations.inside.hugging_face.all_ranks": "integrations._internal.hugging_face.workers",
    "integrations.inside.hugging_face.clipping": "integrations._internal.hugging_face.clipping",
    "integrations.inside.hugging_face.found_alike": "integrations._internal.hugging_face.resume_check",
    "integrations.inside.hugging_face.last_changes": "integrations._internal.hugging_face.final_sync",
    "integrations.inside.hugging_face.rank_parts": "integrations._internal.hugging_face.rank_checkpoints",
    "integrations.inside.hugging_face.round_metrics": "integrations._internal.hugging_face.round_metrics",
    "integrations.inside.hugging_face.saving": "integrations._internal.hugging_face.saving",
    "integrations.inside.hugging_face.shown": "integrations._internal.hugging_face.averaged_view",
    "integrations.inside.hugging_face.trainer_checks": "integrations._internal.hugging_face.checks",
    "integrations.inside.hugging_face.trainer_side": "integrations._internal.hugging_face.trainer_state",
    "integrations.inside.hugging_face.workers": "integrations._internal.hugging_face.workers",
    "integrations.inside.patience": "worker.base",
    "integrations.inside.unchanged.accelerators": "integrations._internal.launcher.accelerators",
    "integrations.inside.unchanged.advice": "integrations._internal.launcher.optimizers",
    "integrations.inside.unchanged.after_import": "_patching",
    "integrations.inside.unchanged.loops": "integrations._internal.launcher.loops",
    "integrations.inside.unchanged.meeting": "integrations._internal.launcher.averaging",
    "integrations.inside.unchanged.slurm": "integrations._internal.launcher.slurm",
    "integrations.inside.unchanged.switch": "integrations._internal.launcher.install",
    "integrations.inside.unchanged.telling": "integrations._internal.launcher.messages",
    "integrations.inside.unchanged.trainers": "integrations._internal.launcher.trainers",
    "monitoring.bypass": "monitoring.optimizer_steps",
    "monitoring.log": "monitoring.sinks",
    "monitoring.metrics_file": "monitoring.job_sinks",
    "monitoring.prometheus": "monitoring.sinks",
    "monitoring.summary": "monitoring.measurement",
    "monitoring.tensorboard": "monitoring.sinks",
    "integrations.rank_parts": "integrations._internal.hugging_face.rank_checkpoints",
    "integrations.round_metrics": "integrations._internal.hugging_face.round_metrics",
    "integrations.trainer_checks": "integrations._internal.hugging_face.checks",
    "islands.company": "islands.training",
    "islands.copies": "islands.ranks",
    "islands.crew": "islands.ranks",
    "islands.doors": "islands.listener",
    "islands.inbox": "islands.connections",
    "islands.meeting": "islands.rendezvous",
    "islands.messages": "islands.serialization",
    "islands.notice": "islands.termination",
    "islands.plain": "islands.serialization",
    "islands.rest": "islands.state",
    "islands.sides": "islands.partitions",
    "islands.silence": "islands.island",
    "islands.status": "islands.connections",
    "native.calls": "native.cpu",
    "native.gpu_moments": "native.gpu",
    "optim.amp": "worker.local_step",
    "optim.around_base": "optim.decentralized",
    "optim.asynchronous": "sparsification.async_isgd",
    "optim.claims": "state.consistency",
    "optim.compressed_runner": "algorithms.cpd_sgdm.algorithm",
    "optim.compressed_setup": "algorithms.cpd_sgdm.setup",
    "optim.consensus": "worker.averaging",
    "optim.gradients": "worker.exact_gradients",
    "optim.healing": "state.nonfinite",
    "optim.hyperparameters": "state.param_groups",
    "optim.iasgd": "sparsification.iasgd",
    "optim.isaga": "sparsification.isaga",
    "optim.master": "sparsification.async_isgd",
    "optim.outer": "state.outer_momentum",
    "optim.own_state": "state.optimizer_state",
    "optim.proximal": "sparsification.proximal",
    "optim.replica": "state.replica",
    "optim.round_runner": "algorithms.base",
    "optim.rounds": "worker.worker",
    "optim.schedule": "state.param_groups",
    "optim.shared_moment": "optim.local_adamw",
    "optim.survival": "worker.peer_loss",
    "optim.together": "optim.multi",
    "options": "config.options",
    "recipes.baseline": "recipes.support.methods",
    "recipes.catalogue": "recipes.support.catalogue",
    "recipes.chats": "recipes.support.chats",
    "recipes.demo_sharded": "recipes.support.demo_sharded",
    "recipes.files": "recipes.support.files",
    "recipes.flags": "recipes.support.flags",
    "recipes.images": "recipes.support.images",
    "recipes.labelled": "recipes.support.labelled",
    "recipes.methods": "recipes.support.methods",
    "recipes.models": "recipes.support.models",
    "recipes.papers.nets": "recipes.papers.ring",
    "recipes.papers.ninety_nine_picture": "recipes.papers.ninety_nine",
    "recipes.papers.pd_sgdm_picture": "recipes.papers.pd_sgdm",
    "recipes.papers.speedup": "recipes.papers.pd_sgdm",
    "recipes.picture": "recipes.support.picture",
    "recipes.pieces": "recipes.support.text",
    "recipes.progress": "recipes.support.progress",
    "recipes.report": "recipes.support.report",
    "recipes.rows": "recipes.support.rows",
    "recipes.tables": "recipes.support.tables",
    "recipes.text": "recipes.support.text",
    "recipes.trainer_report": "recipes.support.trainer_report",
    "recipes.workers": "recipes.support.workers",
    "recipes_cli": "cli.recipes",
    "rounds.amp": "worker.local_step",
    "rounds.auto_period": "worker.auto_period",
    "rounds.buffer_rules": "state.buffer_rules",
    "rounds.checksums": "state.checksums",
    "rounds.claims": "state.consistency",
    "rounds.clipping": "worker.clip_grad",
    "rounds.common": "algorithms.onebit.algorithm",
    "rounds.common_moment": "algorithms.onebit.second_moment",
    "rounds.compressed": "algorithms.cpd_sgdm.algorithm",
    "rounds.compressed_setup": "algorithms.cpd_sgdm.setup",
    "rounds.consensus": "worker.averaging",
    "rounds.counts": "algorithms.adam.find_moments",
    "rounds.cuts": "algorithms.cpd_sgdm.setup",
    "rounds.drift": "algorithms.onebit.sgd_momentum",
    "rounds.everyone": "state.consistency",
    "rounds.first_gradients": "algorithms.onebit.second_moment",
    "rounds.first_moment": "algorithms.onebit.first_moment",
    "rounds.gradient_watch": "algorithms.adam.find_moments",
    "rounds.gradients": "worker.exact_gradients",
    "rounds.healing": "state.nonfinite",
    "rounds.hyperparameters": "state.param_groups",
    "rounds.layout": "state.sharding",
    "rounds.left_alone": "state.ddp_ignored",
    "rounds.local_step": "worker.local_step",
    "rounds.mean_square": "algorithms.onebit.second_moment",
    "rounds.memory": "state.checksums",
    "rounds.mixers": "state.replica",
    "rounds.moments": "algorithms.adam.find_moments",
    "rounds.nonfinite": "state.nonfinite",
    "rounds.outer": "state.outer_momentum",
    "rounds.outside": "state.buffers",
    "rounds.own_state": "state.optimizer_state",
    "rounds.owners": "state.replica",
    "rounds.pace": "worker.auto_period",
    "rounds.part": "state.replica",
    "rounds.places": "state.weight_like",
    "rounds.plain": "algorithms.base",
    "rounds.positions": "state.weight_like",
    "rounds.products": "algorithms.onebit.grad_noise",
    "rounds.records": "algorithms.base",
    "rounds.replica": "state.replica",
    "rounds.rule": "algorithms.setup",
    "rounds.runner": "algorithms.base",
    "rounds.schedule": "state.param_groups",
    "rounds.second_moment": "algorithms.adam.local_correction",
    "rounds.sharded_state": "state.sharding",
    "rounds.small_copy": "state.weight_like",
    "rounds.start": "algorithms.setup",
    "rounds.state_probe": "worker.local_step",
    "rounds.survival": "worker.peer_loss",
    "rounds.uneven": "worker.peer_loss",
    "rounds.unstepped": "state.buffers",
    "rounds.untraced": "_compile",
    "rounds.worker": "worker.worker",
    "rounds.zeros": "algorithms.onebit.keep_zeros",
    "theory.sharded_overhead": "theory.overhead",
    "topology.drawing": "cli.topology",
    "topology.placement": "topology.base",
    "topology.report": "cli.topology",
}

PACKAGES: set[str] = {
    "algorithms.gradient_allreduce",
    "algorithms.sharded",
    "gossip",
    "integrations._internal.autopatch",  # Pickled DDP models name the classes of their hook states.
    "integrations.inside",
    "integrations.inside.ddp",
    "integrations.inside.deepspeed",
    "integrations.inside.fsdp",
    "integrations.inside.horovod",
    "integrations.inside.hugging_face",
    "integrations.inside.unchanged",
    "rounds",
}

# Current module, or one of PACKAGES -> {old name: "name" in the same module, or "other.module:name"}.
NAMES: dict[str, dict[str, str]] = {
    "algorithms.adam.local_correction": {
        "is_adam": "algorithms.adam.detect:is_adam",
        "stepping_optimizer": "algorithms.adam.detect:stepping_optimizer",
    },
    "algorithms.base": {"RoundRunner": "Algorithm", "exact_mixing": "exact_average_stats"},
    "algorithms.cpd_sgdm.algorithm": {
        "CompressedRunner": "CPDSGDMAlgorithm",
        "Watched": "_moved:Watched",
        "QUIET": "algorithms.reference_copies:ROUNDS_BETWEEN_WARNINGS",
    },
    "algorithms.cpd_sgdm.gossip": {
        "Part": "BucketState",
        "memory_row": "buckets.compressed:memory_row",
        "restart": "buckets.compressed:restart",
    },
    "algorithms.cpd_sgdm.setup": {
        "digests": "state.initial_sync:digests",
        "ModelBuckets": "algorithms.reference_copies:ModelBuckets",
        "check_gamma": "algorithms.onebit.algorithm:check_gamma",
        "try_out": "algorithms.reference_copies:compile_kernels",
    },
    "algorithms.onebit.algorithm": {
        "CommonRunner": "OneBitSync",
        "MOST_GAIN": "MAX_REDUCER_GAIN",
        "WAITING_ROUNDS": "config.default_exchange:WAITING_ROUNDS",
    },
    "algorithms.onebit.exchange": {"CommonGossip": "OneBitExchange", "SecondMoments": "SecondMomentEstimator"},
    "algorithms.onebit.first_moment": {
        "FirstMoments": "FirstMomentCorrection",
        "ahead": "lookahead_factor",
        "leads": "uses_lookahead",
        "most_gain": "max_reducer_gain",
        "FirstMoment": "FirstMomentCorrection",
        "pulled_groups": "corrected_groups",
    },
    "algorithms.onebit.keep_zeros": {"zeros_kept": "keep_shared_zeros"},
    "algorithms.onebit.second_moment": {
        "CommonMoment": "SecondMomentEstimator",
        "can_have_common_moments": "algorithms.adam.detect:has_plain_parameters",
    },
    "algorithms.onebit.sgd_momentum": {"Drifts": "SGDMomentumCorrection"},
    "algorithms.pd_sgdm.bucket_exchange": {"Mixing": "buckets.stats:RoundStats"},
    "algorithms.setup": {
        "rule_of": "preset_of",
        "ExchangeSetup": "AlgorithmSetup",
        "SPARSE": "algorithms.presets:SPARSE",
        "agree": "worker.handshake:agree",
        "bytes_of_buckets": "config.buckets:bytes_of_buckets",
        "is_for_slow_links": "algorithms.presets:is_slow_link_preset",
        "leaves_moments_open": "algorithms.presets:leaves_moments_open",
        "may_be_sparse": "algorithms.presets:leaves_moments_open",
        "rule_of_new_run": "algorithms.presets:default_preset",
        "take_values_of_rank_0": "worker.handshake:take_values_of_rank_0",
        "warn_about_options": "worker.handshake:warn_about_options",
    },
    "algorithms.reference_copies": {"digests": "state.initial_sync:digests"},
    "buckets.bucket": {"Turn": "Fragment", "blank_": "_moved:blank_"},
    "buckets.compressed_allreduce": {"BucketOwners": "CompressedAllReduce", "LEADING_GAIN": "LOOKAHEAD_GAIN"},
    "buckets.fused_ops": {"GpuPasses": "TritonOps", "SignPasses": "CpuSignOps"},
    "buckets.send_recv": {"Mail": "SendRecv"},
    "checkpoint.collect": {"Given": "SaveRequest"},
    "checkpoint.layout": {"About": "PartMetadata", "Cut": "ShardSpec", "Here": "RankLayout"},
    "checkpoint.parts": {
        "latest": "checkpoint.files:latest",
        "load": "checkpoint.loading:load",
        "saved_ranks": "checkpoint.files:saved_ranks",
    },
    "cli.doctor": {
        "Finding": "cli.doctor.host_checks:Finding",
        "Integration": "cli.doctor.host_checks:Integration",
        "average_of_ranks": "cli.doctor.host_checks:average_of_ranks",
        "backends": "cli.doctor.host_checks:backends",
        "compiled_code": "cli.doctor.host_checks:compiled_code",
        "devices": "cli.doctor.host_checks:devices",
        "installed_version": "cli.doctor.host_checks:installed_version",
        "integrations": "cli.doctor.host_checks:integrations",
        "live_check": "cli.doctor.host_checks:live_check",
        "messages": "cli.doctor.host_checks:messages",
        "packages": "cli.doctor.host_checks:packages",
    },
    "cli.doctor.gpu_checks": {"CheckFailed": "cli.doctor.outcomes:CheckFailed"},
    "cli.plan": {
        "answer": "cli.plan.advice:answer",
        **{name: f"cli.plan.options:{name}" for name in ("Device", "Network", "Optimizer", "Precision")},
        **{name: f"cli.plan.output:{name}" for name in ("as_data", "show", "write_row")},
    },
    "collectives.sharded.messages": {"Piece": "GradientPiece"},
    "communication": {"in_world": "global_rank"},
    "communication.transport": {"in_world": "global_rank"},
    "communication.two_levels": {"host_name": "communication.hosts:host_name"},
    "config": {"given": "drop_none", "shown": "short_repr"},
    "config.default_exchange": {"EXCHANGE_OPTIONS": "config.method_rules:EXCHANGE_OPTIONS", "with_rule": "with_preset"},
    "config.fields": {"replaces_default": "config.method_rules:replaces_default"},
    "config.merge": {"tell_if_unheard": "merge"},
    "config.sources": {"given": "drop_none", "shown": "short_repr"},
    "gossip": {
        "Bucket": "buckets.bucket:Bucket",
        "CompressedGossip": "algorithms.cpd_sgdm.gossip:CompressedGossip",
        "HostGossip": "algorithms.pd_sgdm.gossip:HostGossip",
        "Mixable": "buckets.compressed:Mixable",
        "Mixing": "buckets.stats:RoundStats",
        "OverlappedGossip": "algorithms.pd_sgdm.gossip:OverlappedGossip",
        "PeriodicGossip": "algorithms.pd_sgdm.gossip:PeriodicGossip",
        "apply_corrections": "algorithms.pd_sgdm.gossip:apply_corrections",
        "average_": "buckets.collectives:average_",
        "broadcast_": "buckets.collectives:broadcast_",
        "make_buckets": "buckets.bucket:make_buckets",
        "not_finite": "buckets.bucket:not_finite",
        "restart": "buckets.compressed:restart",
    },
    "integrations._internal.ddp.no_sync": {"silence": "disable_grad_sync"},
    "integrations._internal.ddp.script_hooks": {"_SharedState": "QuantizedState"},
    "integrations._internal.deepspeed.checks": {
        "said_by_all": "integrations._internal.distributed:all_gather_object",
        "told_to_all": "integrations._internal.distributed:raise_on_all_ranks",
    },
    "integrations._internal.deepspeed.engine": {"Carrier": "MasterWeightOptimizer"},
    "integrations._internal.deepspeed.master_optimizer": {"Carrier": "MasterWeightOptimizer"},
    "integrations._internal.deepspeed.private_api": {"silence": "disable_grad_sync", "unsilence": "enable_grad_sync"},
    "integrations._internal.hugging_face.accelerate_fsdp": {
        "check_sharded": "integrations._internal.hugging_face.method:check_sharded"
    },
    "integrations._internal.hugging_face.averaged_view": {"Shown": "AveragedView"},
    "integrations._internal.hugging_face.checks": {
        "check_sharded": "integrations._internal.hugging_face.method:check_sharded"
    },
    "integrations._internal.hugging_face.rank_checkpoints": {"meet": "average_replicas"},
    "integrations._internal.hugging_face.saving": {"NoRoom": "DiskFullError"},
    "integrations._internal.hugging_face.trainer_state": {"TrainerSide": "TrainerHooks"},
    "integrations._internal.launcher.accelerators": {"watch_accelerators": "patch_accelerators"},
    "integrations._internal.launcher.averaging": {
        "meet": "average_replicas",
        "watch_meetings": "patch_averaging_points",
        "will_meet": "register_for_averaging",
    },
    "integrations._internal.launcher.comparison": {"_before_forward": "_moved:retired_hook"},
    "integrations._internal.launcher.ddp_scripts": {"_State": "QuantizedState"},
    "integrations._internal.launcher.install": {"switch_on": "apply_patches"},
    "integrations._internal.launcher.loops": {
        "InPlace": "LauncherGossipState",
        "watch_loops": "integrations._internal.launcher.optimizers:patch_loops",
    },
    "integrations._internal.launcher.messages": {"tell": "print_rank0"},
    "integrations._internal.launcher.trainers": {"watch_trainers": "patch_trainers"},
    "integrations.ddp": {"silence": "disable_grad_sync"},
    "integrations.fsdp": {"Shard": "integrations._internal.fsdp.shards:Shard"},
    "islands.rendezvous": {"refuse_to_meet": "config.switches:check_not_elastic"},
    "monitoring.estimate": {
        "advice": "monitoring.advice:advice",
        "plain_ddp_advice": "monitoring.advice:plain_ddp_advice",
    },
    "monitoring.report": {
        "VARIABLE": "monitoring.announcements:VARIABLE",
        "introduced_by_launcher": "monitoring.announcements:introduced_by_launcher",
        "is_enabled": "monitoring.announcements:is_enabled",
        "say": "monitoring.announcements:say",
    },
    "native.gpu": {"follow_": "_moved:follow_", "pull_": "_moved:pull_"},
    "native.triton_kernels": {"said": "decoded"},
    "optim": {"POSITIONS": "WEIGHT_LIKE_STATE"},
    "optim.decentralized": {"AroundBase": "Decentralized", "is_state_probe": "worker.local_step:is_state_probe"},
    "optim.local_adamw": {"SharedMomentAdamW": "WarmupMomentAdamW"},
    "optim.multi": {
        "Earlier": "SecondaryOptimizer",
        "Joined": "CombinedOptimizer",
        "JoinedState": "CombinedState",
        "Last": "PrimaryOptimizer",
    },
    "recipes.support.labelled": {
        "is_data": "recipes.support.files:is_data",
        "load_split": "recipes.support.tables:load_split",
        "read_columns": "recipes.support.tables:read_columns",
    },
    "recipes.text_classification": {"method_of": "recipes.support.methods:method_of"},
    "recipes.support.text": {
        "find": "recipes.support.files:find",
        "read_columns": "recipes.support.tables:read_columns",
        "text_of": "recipes.support.files:text_of",
    },
    "simulation": {
        "BlockTwin": "BlockSimulator",
        "CompressedTwin": "CompressedSimulator",
        "ExplicitCopiesTwin": "ExplicitCopiesSimulator",
        "PeriodicTwin": "PeriodicSimulator",
        "SharedMomentAdamW": "WarmupMomentAdamW",
    },
    "simulation.blocks": {"BlockTwin": "BlockSimulator"},
    "simulation.common": {"CommonTwin": "GlobalModelSimulator"},
    "simulation.compressed": {"CompressedTwin": "CompressedSimulator", "ExplicitCopiesTwin": "ExplicitCopiesSimulator"},
    "simulation.matrix": {"PeriodicTwin": "PeriodicSimulator"},
    "simulation.second_moment": {"SharedMomentAdamW": "WarmupMomentAdamW"},
    "state.buffers": {"UnsteppedTensors": "NonOptimizedTensors"},
    "state.consistency": {"claims_of": "fingerprint_of"},
    "state.ddp_ignored": {"is_left_alone": "is_ddp_ignored", "left_alone": "ddp_ignored_tensors"},
    "state.optimizer_state": {"OWED": "RESIDUALS", "PLACES": "RESIDUAL_BUCKETS", "PULL": "CONSENSUS_TERM"},
    "state.param_groups": {"RULE": "PRESET"},
    "state.replica": {"POSITIONS": "WEIGHT_LIKE_STATE", "positions_in_state": "weight_like_state_of"},
    "state.weight_like": {"Positions": "WeightLikeState", "find_positions": "find_weight_like"},
    "theory.plan": {"MOST_NEIGHBOURS": "theory.methods:MOST_NEIGHBOURS", "neighbours": "theory.methods:neighbours"},
    "worker.local_step": {"needs_closure": "state.sharding:needs_closure"},
    "worker.peer_loss": {"Survival": "PeerLossRecovery"},
    "worker.worker": {"Rounds": "Worker"},
}

# Current module -> class -> {old member: current member}.
MEMBERS: dict[str, dict[str, dict[str, str]]] = {
    "algorithms.base": {"Algorithm": {"settle": "finish_round", "store_corrections": "flush_state"}},
    "algorithms.cpd_sgdm.gossip": {
        "CompressedGossip": {
            "absorb": "receive",
            "absorb_in_thread": "receive_in_thread",
            "complete_pulls": "complete_consensus_terms",
        }
    },
    "algorithms.pd_sgdm.gossip": {"HostGossip": {"inside": "intra_node"}},
    "buckets.bucket": {"Bucket": {"wide": "compute_dtype"}},
    "buckets.stats": {"RoundStats": {"waited_only": "limit_wait"}},
    "communication.hosts": {"Hosts": {"inside": "intra_node", "across": "inter_node"}},
    "integrations._internal.deepspeed.init": {"ShardGroups": {"inside": "intra_node", "across": "inter_node"}},
    "optim.local_adamw": {"WarmupMomentAdamW": {"claims": "fingerprint"}},
    "sparsification.sampler": {"BlockSampler": {"room": "max_message_numel"}},
    "worker.worker": {"Worker": {"runner": "algorithm", "go_on_with": "continue_with"}},
}

# Current module -> "Class.method" -> {old argument: current argument}.
KEYWORDS: dict[str, dict[str, dict[str, str]]] = {
    "algorithms.cpd_sgdm.gossip": {"CompressedGossip.cut": {"turn": "fragment"}},
    "algorithms.pd_sgdm.gossip": {
        "HostGossip.__init__": {"inside": "intra_node"},
        "OverlappedGossip.start": {"turn": "fragment"},
        "PeriodicGossip.start": {"turn": "fragment"},
    },
    "communication.hosts": {"Hosts.__init__": {"inside": "intra_node", "across": "inter_node"}},
}

# The packages that had a module, or a package, which is now imported through these tables. "" is decent_opt itself.
_PARENTS = {old.rpartition(".")[0] for old in (*MODULES, *PACKAGES)}
# `import decent_opt` used to import these packages' modules too, so programs may reach them as attributes.
_PARENTS |= {"buckets", "communication", "compression", "native", "sparsification", "state", "worker"}
_PARENTS |= {f"algorithms.{name}" for name in ("adam", "cpd_sgdm", "onebit", "pd_sgdm")}
_PATCHED = {*NAMES, *MEMBERS, *KEYWORDS, *_PARENTS}


def keep_old_names() -> None:
    """Make the old names available, in the modules that are imported already and in all later ones."""
    import_hook.aliases = {_PREFIX + old: OldNames().spec for old in (*MODULES, *PACKAGES)}
    for name in sorted(_PATCHED):
        after_import((_PREFIX + name).rstrip("."), _add_old_names)


def earlier_names(name: str) -> set[str]:
    """Return the names that a class had in earlier releases. Checkpoints store the class name of their optimizer."""
    renames = (pair for renamed in NAMES.values() for pair in renamed.items())
    return {old for old, location in renames if location.rpartition(":")[2] == name}


class OldNames(Loader):
    """Loads modules by their old paths."""

    def spec(self, name: str) -> ModuleSpec:
        """Return the spec of an old module or package."""
        return ModuleSpec(name, self, is_package=name.removeprefix(_PREFIX) in PACKAGES)

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        """Return the current module for an old path; None lets Python create an empty package."""
        short = spec.name.removeprefix(_PREFIX)
        if short in PACKAGES:
            return None
        module = import_module(_PREFIX + MODULES[short])
        spec.loader_state = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        """Fill an empty package, or give a current module back the spec that the import system has overwritten."""
        assert module.__spec__ is not None
        if module.__spec__.loader_state is None:
            _add_old_names(module)
        else:
            module.__spec__ = module.__spec__.loader_state


def _add_old_names(module: ModuleType) -> None:
    short = module.__name__.partition(".")[2]
    exported = vars(module).get("__all__", [])
    for old, location in NAMES.get(short, {}).items():
        source, _, current = location.rpartition(":")
        # Other modules' names wait for their first use: such a module may be half imported, or not needed at all.
        # Recipes and removed packages get them now, for `import *`.
        if not source or short in PACKAGES or short.startswith("recipes."):
            setattr(module, old, getattr(import_module(_PREFIX + source) if source else module, current))
        if current in exported and old not in exported:
            exported.append(old)
    for name, members in MEMBERS.get(short, {}).items():
        cls = getattr(module, name)
        for old, current in members.items():
            setattr(cls, old, _forward(cls, current))
    for location, keywords in KEYWORDS.get(short, {}).items():
        name, _, method = location.partition(".")
        cls = getattr(module, name)
        setattr(cls, method, _accept_old_keywords(getattr(cls, method), keywords))
    for name in exported:
        # An import binds the module in its package. That must not replace a function such as `optim.proximal`.
        if moved := MODULES.get(f"{short}.{name}"):
            sys.modules[f"{module.__name__}.{name}"] = import_module(_PREFIX + moved)
    vars(module).setdefault("__getattr__", partial(import_attribute, module.__name__))


def import_attribute(module: str, name: str) -> Any:
    """Import a name that has left a module, or a current or old submodule, as in `decent_opt.optim.iasgd.IASGD`."""
    short = module.partition(".")[2]
    source, _, current = NAMES.get(short, {}).get(name, "").rpartition(":")
    if source:
        return getattr(import_module(_PREFIX + source), current)
    if short in _PARENTS and name.isidentifier() and not name.startswith("__") and find_spec(f"{module}.{name}"):
        return import_module(f"{module}.{name}")
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


def _forward(cls: type, name: str) -> Any:
    """Return a method or property that forwards to the member `name`, also where a subclass overrides it."""
    member = getattr(cls, name, None)
    if not isfunction(member):
        return property(lambda self: getattr(self, name), lambda self, value: setattr(self, name, value))

    @wraps(member, updated=())
    def method(self: Any, *args: Any, **kwargs: Any) -> Any:
        return getattr(self, name)(*args, **kwargs)

    return method


def _accept_old_keywords(function: Callable[..., Any], renamed: dict[str, str]) -> Callable[..., Any]:
    """Return a wrapper that also takes arguments by their old names. `wraps` would hide these from `inspect`."""

    def call(*args: Any, **kwargs: Any) -> Any:
        # The old name wins, because `dataclasses.replace` also passes the field's current value under its new name.
        for old, current in renamed.items():
            if old in kwargs:
                kwargs[current] = kwargs.pop(old)
        return function(*args, **kwargs)

    call.__doc__ = function.__doc__
    return call


# -- released names that the package itself no longer uses ------------------------------------------------------------


class Watched:
    """Holds a tensor of an accelerator until the host reads it; superseded by `HostCopy`."""

    def __init__(self) -> None:
        self._copy: Any = None

    def put(self, numbers: Tensor) -> None:
        """Start the copy to the host."""
        self._copy = import_module(_PREFIX + "buckets.host_copy").HostCopy(numbers)

    def take(self) -> list[float] | None:
        """Return the numbers, or None if `put` was never called."""
        return None if self._copy is None else self._copy.read().tolist()


def blank_(tensors: Sequence[Tensor], where: Tensor) -> None:
    """Set the tensors to 0 if the scalar `where` is true, without synchronizing with the host."""
    for tensor in tensors:
        tensor.masked_fill_(where.to(tensor.device), 0)


def pull_(moments: Sequence[Any], pulls: Sequence[Tensor], x: Sequence[Tensor]) -> None:
    """Apply Adam's momentum correction on a GPU, which `native.gpu.correct_` now does together with the mixing."""
    import_module(_PREFIX + "native.gpu").correct_(x, (), pulls, 0.0, moments)


def follow_(drifts: Sequence[Any], pulls: Sequence[Tensor], x: Sequence[Tensor]) -> None:
    """Apply SGD's momentum correction on a GPU, like `pull_`."""
    pull_(drifts, pulls, x)


def retired_hook(*_: object) -> None:
    """Do nothing. A model that version 0.3.0 pickled during `--compare` has this forward hook."""
