"""Training runs that store something halfway, as the README and the docs of format 1 showed their readers.

A run either trains for STEPS steps, stores, and continues for MORE; or it opens what was stored and continues. Both
return the parameters that they end with, and these have to be the same. For the runs in `INEXACT`, the result of the
release's own resumed run is stored instead. To store what a release writes:

    PYTHONPATH=. python tests/released/runs.py tests/released/FOLDER [RUN ...]

`format_1` holds runs of commit cf62263. Later releases that write the same format append their commit or version.
What stands here stays as it is: later formats add runs.
"""

from __future__ import annotations

import json
import os
import pickle
import shutil
import sys
from collections.abc import Callable
from contextlib import chdir
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt import CPDSGDM, IASGD, ISAGA, PDSGDM, Decentralized, LocalAdamW, checkpoint
from decent_opt.testing import RankPool, seeded

STEPS, MORE = 10, 5


def net(dtype: torch.dtype = torch.float32) -> nn.Sequential:
    with seeded(0):
        return nn.Sequential(nn.Linear(5, 3), nn.Tanh()).to(dtype)


def loss(model: nn.Module, rank: int, step: int) -> Tensor:
    x = torch.randn(4, 5, generator=torch.Generator().manual_seed(1000 * rank + step))
    return (model(x.to(next(model.parameters()).dtype)) - x[:, :3]).square().mean()


def train(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int, *steps: int) -> None:
    for step in range(*steps):
        optimizer.zero_grad()
        loss(model, rank, step).backward()
        optimizer.step()


def values(model: nn.Module) -> list[float]:
    return torch.cat([p.detach().float().flatten() for p in model.parameters()]).tolist()


@dataclass(frozen=True)
class Stored:
    """Where a run stores or finds its files, as which rank, and a folder for what nobody keeps."""

    rank: int
    folder: Path
    writes: bool
    scratch: Path


# -- decent_opt.checkpoint --------------------------------------------------------------------------------------------


def sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)


def in_checkpoint(make: Callable[[nn.Module], Any], dtype: torch.dtype = torch.float32) -> Callable[[Stored], Any]:
    """A run with the optimizer that `make` returns."""

    def run(stored: Stored) -> list[float]:
        model = net(dtype)
        optimizer = make(model)
        if stored.writes:
            train(model, optimizer, stored.rank, STEPS)
            checkpoint.save(stored.folder, model=model, optimizer=optimizer, extra={"step": STEPS})
        else:
            assert checkpoint.load(stored.folder, model=model, optimizer=optimizer) == {"step": STEPS}
        train(model, optimizer, stored.rank, STEPS, STEPS + MORE)
        return values(model)

    return run


def around_adamw(**options: Any) -> Callable[[Stored], Any]:
    return in_checkpoint(lambda m: Decentralized(torch.optim.AdamW(m.parameters(), lr=0.01), model=m, **options))


def default_method(base: Callable[[nn.Module], Any], steps: int, clips: bool = True) -> Callable[[Stored], Any]:
    """A run with default options that is saved after `steps` steps, with messages in flight."""

    def run(stored: Stored) -> list[float]:
        model = net()
        optimizer = Decentralized(base(model), model=model)
        if not stored.writes:
            checkpoint.load(stored.folder, model=model, optimizer=optimizer)
        for step in range(0 if stored.writes else steps, steps + MORE):
            if stored.writes and step == steps:
                checkpoint.save(stored.folder, model=model, optimizer=optimizer)
            optimizer.zero_grad()
            loss(model, stored.rank, step).backward()
            if clips:
                optimizer.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
        return values(model)

    return run


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=0.01)


def no_option(stored: Stored) -> list[float]:
    """The first diff of the README, with nothing but the model and the optimizer."""
    from decent_opt.integrations.ddp import decentralize

    model = DistributedDataParallel(net())
    optimizer = decentralize(model, sgd(model))
    if stored.writes:
        train(model, optimizer, stored.rank, STEPS)
        checkpoint.save(stored.folder, model=model, optimizer=optimizer)
    else:
        checkpoint.load(stored.folder, model=model, optimizer=optimizer)
    train(model, optimizer, stored.rank, STEPS, STEPS + MORE)
    return values(model)


def rmsprop(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.RMSprop(model.parameters(), lr=0.01)


def allreduce(base: Callable[[nn.Module], Any], **options: Any) -> Callable[[Stored], Any]:
    """A DDP run with the quantized all-reduce, which the options name or the base optimizer gets by default."""

    def run(stored: Stored) -> list[float]:
        from decent_opt.integrations.ddp import decentralize

        model = DistributedDataParallel(net())
        optimizer = decentralize(model, base(model), **options)
        if stored.writes:
            train(model, optimizer, stored.rank, STEPS)
            checkpoint.save(stored.folder, model=model, optimizer=optimizer)
        else:
            checkpoint.load(stored.folder, model=model, optimizer=optimizer)
        assert optimizer.allreduce_worker is not None
        assert optimizer.decent_step == STEPS
        train(model, optimizer, stored.rank, STEPS, STEPS + MORE)
        return values(model)

    return run


def saved_options(base: Callable[[nn.Module], Any], **options: Any) -> Callable[[Stored], Any]:
    """A DDP run that resumes without options, and so has to find them in its checkpoint."""
    return lambda stored: allreduce(base, **(options if stored.writes else {}))(stored)


def on_two_hosts(run: Callable[[Stored], Any]) -> Callable[[Stored], Any]:
    """A run on four ranks, which has to detect that they are on two hosts."""

    def with_host(stored: Stored) -> list[float]:
        with mock.patch.dict(os.environ, GROUP_RANK=str(stored.rank // 2)):
            return run(stored)

    return with_host


def cpd_preset(stored: Stored) -> list[float]:
    """The preset of `cpd`. The run resumes without options, and so has to find the preset in its checkpoint."""
    return around_adamw(**({"algorithm": "cpd", "period": 8} if stored.writes else {}))(stored)


def cpd_fitted(model: nn.Module) -> Decentralized:
    """`cpd` with a fitted period, at a rate that it scales. A resumed run keeps that period for MORE steps."""
    return Decentralized(torch.optim.AdamW(model.parameters(), lr=1e-4), model=model, algorithm="cpd")


def pickled_quantized_hook(stored: Stored, **options: Any) -> list[float]:
    """The state of `quantized_hook`, pickled whole. It connects again at first use."""
    from decent_opt.integrations.ddp_quantized import QuantizedState, quantized_hook

    file = stored.folder / f"{stored.rank}.pt"
    model = DistributedDataParallel(net())
    optimizer = sgd(model)
    if stored.writes:
        state = QuantizedState(bits=3, model=model, **options)
    else:
        weights, momenta, state = torch.load(file, weights_only=False)
        model.load_state_dict(weights)
        optimizer.load_state_dict(momenta)
    assert state.bits == 3
    model.register_comm_hook(state, quantized_hook)
    if stored.writes:
        train(model, optimizer, stored.rank, STEPS)
        torch.save((model.state_dict(), optimizer.state_dict(), state), file)
    train(model, optimizer, stored.rank, STEPS, STEPS + MORE)
    state.close()
    return values(model)


def with_hook(make: Callable[[DistributedDataParallel, Any], tuple[Any, Any]], kept: bool) -> Callable[[Stored], Any]:
    """A run with a DDP hook: `make` returns its state and the hook; `kept`: the state is in the checkpoint, too."""

    def run(stored: Stored) -> list[float]:
        model = DistributedDataParallel(net())
        optimizer = sgd(model)
        state, hook = make(model, optimizer)
        model.register_comm_hook(state, hook)
        saved = {"model": model, "optimizer": optimizer, **({"hook": state} if kept else {})}
        if stored.writes:
            train(model, optimizer, stored.rank, STEPS)
            checkpoint.save(stored.folder, **saved)
        else:
            checkpoint.load(stored.folder, **saved)
        train(model, optimizer, stored.rank, STEPS, STEPS + MORE)
        return values(model)

    return run


def gossip(model: DistributedDataParallel, optimizer: torch.optim.Optimizer) -> tuple[Any, Any]:
    from decent_opt.integrations.ddp import GossipState, gossip_hook

    return GossipState(optimizer, ddp=model, period=4), gossip_hook


def blocks(model: DistributedDataParallel, optimizer: torch.optim.Optimizer) -> tuple[Any, Any]:
    from decent_opt.integrations.ddp_blocks import BlockSparseState, block_sparse_hook

    return BlockSparseState(model=model, estimator="control_variate", block=4), block_sparse_hook


def named_blocks(model: DistributedDataParallel, optimizer: torch.optim.Optimizer) -> tuple[Any, Any]:
    from decent_opt import QuantizedState, quantized_hook

    return QuantizedState(model=model, algorithm="blocks"), quantized_hook


def signs(model: DistributedDataParallel, optimizer: torch.optim.Optimizer) -> tuple[Any, Any]:
    from decent_opt.integrations.ddp_compressed import CompressedState, compressed_hook

    return CompressedState("sign", model=model), compressed_hook


def isaga(stored: Stored) -> list[float]:
    generator = torch.Generator().manual_seed(stored.rank)
    solver = ISAGA(torch.randn(6, 4, generator=generator), torch.randn(6, generator=generator), l2=0.1, block=1)
    for _ in range(STEPS if stored.writes else 0):
        solver.step()
    if stored.writes:
        checkpoint.save(stored.folder, hook=solver)
    else:
        checkpoint.load(stored.folder, hook=solver)
    for _ in range(MORE):
        solver.step()
    return solver.x.tolist()


# -- torch's own ways -------------------------------------------------------------------------------------------------


def state_dicts(stored: Stored) -> list[float]:
    model = net()
    options: dict[str, Any] = {"lr": 0.05, "momentum": 0.9, "period": 4, "compressor": "topk:share=0.25"}
    optimizer = CPDSGDM(model.parameters(), model=model, **options)
    file = stored.folder / f"{stored.rank}.pt"
    if stored.writes:
        train(model, optimizer, stored.rank, STEPS)
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, file)
    else:
        state = torch.load(file, weights_only=True)
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
    train(model, optimizer, stored.rank, STEPS, STEPS + MORE)
    return values(model)


def pickled(make: Callable[[nn.Module], Any], by_torch: bool = True) -> Callable[[Stored], Any]:
    """A whole optimizer, with the model that it steps: by `torch.save`, or by `pickle`."""

    def run(stored: Stored) -> list[float]:
        file = stored.folder / f"{stored.rank}.pt"
        if stored.writes:
            model = net()
            optimizer = make(model)
            train(model, optimizer, stored.rank, STEPS)
            if by_torch:
                torch.save((model, optimizer), file)
            else:
                file.write_bytes(pickle.dumps((model, optimizer)))
        elif by_torch:
            model, optimizer = torch.load(file, weights_only=False)
        else:
            model, optimizer = pickle.loads(file.read_bytes())
        train(model, optimizer, stored.rank, STEPS, STEPS + MORE)
        return values(model)

    return run


def pickled_hook(make: Callable[[DistributedDataParallel, Any], tuple[Any, Any]]) -> Callable[[Stored], Any]:
    """The state of a DDP hook, pickled whole."""

    def run(stored: Stored) -> list[float]:
        file = stored.folder / f"{stored.rank}.pt"
        model = DistributedDataParallel(net())
        optimizer = sgd(model)
        state, hook = make(model, optimizer)
        if not stored.writes:
            weights, momenta, state = torch.load(file, weights_only=False)
            model.load_state_dict(weights)
            optimizer.load_state_dict(momenta)
            state.bind(model)
        model.register_comm_hook(state, hook)
        if stored.writes:
            train(model, optimizer, stored.rank, STEPS)
            torch.save((model.state_dict(), optimizer.state_dict(), state), file)
        train(model, optimizer, stored.rank, STEPS, STEPS + MORE)
        return values(model)

    return run


def pickled_ddp(make: Callable[[DistributedDataParallel], Any]) -> Callable[[Stored], Any]:
    """A DDP model with our hooks, pickled whole. Only its weights are used afterwards."""

    def run(stored: Stored) -> list[float]:
        file = stored.folder / f"{stored.rank}.pt"
        if stored.writes:
            model = DistributedDataParallel(net())
            train(model, make(model), stored.rank, STEPS)
            torch.save(model, file)
        model = torch.load(file, weights_only=False)
        return [*values(model), loss(model, stored.rank, STEPS).item(), len(model.state_dict())]

    return run


def decentralized(**options: Any) -> Callable[[DistributedDataParallel], Any]:
    from decent_opt.integrations.ddp import decentralize

    return lambda model: decentralize(model, sgd(model), **options)


def hooked(make: Callable[[DistributedDataParallel, Any], tuple[Any, Any]]) -> Callable[[DistributedDataParallel], Any]:
    def register(model: DistributedDataParallel) -> torch.optim.Optimizer:
        optimizer = sgd(model)
        model.register_comm_hook(*make(model, optimizer))
        return optimizer

    return register


# -- frameworks -------------------------------------------------------------------------------------------------------


class Pairs(torch.utils.data.Dataset[dict[str, Tensor]]):
    """What a Trainer learns from."""

    def __len__(self) -> int:
        return 64

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        return {"x": torch.randn(5, generator=torch.Generator().manual_seed(index))}


class Answers(nn.Module):
    """What a Trainer trains: a model that returns its loss."""

    def __init__(self) -> None:
        super().__init__()
        self.net = net()

    def forward(self, x: Tensor) -> dict[str, Tensor]:
        return {"loss": (self.net(x) - x[:, :3]).square().mean()}


def trainer(stored: Stored) -> list[float]:
    from decent_opt.integrations.transformers import DecentTrainer, DecentTrainingArguments
    from tests.integrations.hugging_face.environment import launched

    with launched():
        arguments = DecentTrainingArguments(
            output_dir=str(stored.scratch), max_steps=STEPS + MORE, save_steps=STEPS, per_device_train_batch_size=2,
            use_cpu=True, report_to=[], disable_tqdm=True, decent_opt='{"algorithm": "pd", "period": 4}',
            remove_unused_columns=False,
            learning_rate=0.01, dataloader_pin_memory=False,
        )  # fmt: skip
        run = DecentTrainer(model=Answers(), args=arguments, train_dataset=Pairs())
        run.train(resume_from_checkpoint=None if stored.writes else str(stored.folder))
        if stored.writes and stored.rank == 0:
            shutil.copytree(stored.scratch / f"checkpoint-{STEPS}", stored.folder, dirs_exist_ok=True)
        return values(run.model)


def lost_host(zero_stage: int = 0, **options: Any) -> Callable[[Stored], Any]:
    """A Trainer job with `recovery` on two disks, of which only the second is stored."""

    def run(stored: Stored) -> list[float]:
        import transformers

        from tests.helpers.own_layout import launcher
        from tests.integrations.deepspeed.small_deepspeed import launched_for_deepspeed
        from tests.integrations.hugging_face.environment import launched

        sharding = {"stage": zero_stage, "reduce_bucket_size": 10**4}
        zero = {"train_micro_batch_size_per_gpu": "auto", "gradient_clipping": "auto", "zero_optimization": sharding}
        engine = {"deepspeed": zero} if zero_stage else {"use_cpu": True}
        environment = launched_for_deepspeed() if zero_stage else launched()
        own_host = mock.patch.dict(os.environ, LOCAL_RANK="0")
        own_disk = chdir(mkdtemp(dir=stored.scratch))  # The Trainer would store an absolute output_dir.
        with own_host, own_disk, environment, launcher(recovery=True, **options):
            saved = Path("out", f"checkpoint-{STEPS}")
            if not stored.writes and stored.rank == 1:
                shutil.copytree(stored.folder, saved)
            arguments = transformers.TrainingArguments(
                output_dir="out", max_steps=STEPS + MORE, save_steps=STEPS, per_device_train_batch_size=2, **engine,
                report_to=[], disable_tqdm=True, learning_rate=0.01, dataloader_pin_memory=False,
            )  # fmt: skip
            model = Answers()
            if not stored.writes:  # Otherwise, starting over would end with the right weights too.
                nn.init.zeros_(model.net[0].weight)
            job = transformers.Trainer(model=model, args=arguments, train_dataset=Pairs())
            job.train(resume_from_checkpoint=not stored.writes)
            if stored.writes and stored.rank == 1:
                shutil.copytree(saved, stored.folder, dirs_exist_ok=True)
            return values(model)

    return run


def accelerate(stored: Stored) -> list[float]:
    from accelerate import Accelerator

    from decent_opt.integrations.accelerate import prepare
    from tests.integrations.hugging_face.environment import launched

    with launched():
        accelerator, model = Accelerator(), net()
        model, optimizer = prepare(accelerator, model, sgd(model), config={"algorithm": "pd", "period": 4})
        if stored.writes:
            train(model, optimizer, stored.rank, STEPS)
            accelerator.save_state(str(stored.folder))
        else:
            accelerator.load_state(str(stored.folder))
        train(model, optimizer, stored.rank, STEPS, STEPS + MORE)
        return values(model)


def accelerate_on_one_rank(stored: Stored) -> list[float]:
    """What the first rank of an unchanged script has saved alone in 0.7.0. The script now asks for its local steps."""
    from accelerate import Accelerator

    from decent_opt.integrations.accelerate import prepare
    from tests.helpers.own_layout import launcher
    from tests.integrations.hugging_face.environment import launched

    with launched(), launcher(algorithm="cpd", period=4):
        accelerator, model = Accelerator(), net()
        model, optimizer = prepare(accelerator, model, adamw(model))
        accelerator.load_state(str(stored.folder))
        train(model, optimizer, stored.rank, STEPS, STEPS + MORE)
        return values(model)


def deepspeed(stage: int) -> Callable[[Stored], Any]:
    def run(stored: Stored) -> list[float]:
        from decent_opt.integrations.deepspeed import initialize
        from tests.integrations.deepspeed.small_deepspeed import ready, weights

        ready()
        model = net()
        config = {
            "train_micro_batch_size_per_gpu": 4,
            "gradient_clipping": 0.0,  # the default: none in DeepSpeed 0.19.0, 1.0 in 0.19.8
            "zero_optimization": {"stage": stage},
            "zero_allow_untested_optimizer": True,
            "decent_opt": {"algorithm": "pd", "period": 4, "shard_group_size": 2 if stage else None},
        }
        engine = initialize(model=model, optimizer=sgd(model), config=config)[0]
        for step in range(0 if stored.writes else STEPS, STEPS + MORE):
            if step == STEPS and stored.writes:
                engine.save_checkpoint(str(stored.folder))
            elif step == STEPS:
                assert engine.load_checkpoint(str(stored.folder))[0] is not None
            engine.backward(loss(engine, stored.rank, step))
            engine.step()
        found = weights(engine).tolist()
        engine.decent.close()
        return found

    return run


def fsdp(stored: Stored) -> list[float]:
    """Two replicas of two shards."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    from decent_opt.integrations.fsdp import decentralize

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    model = net()
    fully_shard(model, mesh=mesh["shard"])
    optimizer = decentralize(model, sgd(model), mesh=mesh, algorithm="pd", period=4)
    if stored.writes:
        train(model, optimizer, stored.rank, STEPS)
        checkpoint.save(stored.folder, model=model, optimizer=optimizer)
    else:
        checkpoint.load(stored.folder, model=model, optimizer=optimizer)
    train(model, optimizer, stored.rank, STEPS, STEPS + MORE)
    found = torch.cat([p.detach().full_tensor().flatten() for p in model.parameters()]).tolist()  # type: ignore
    optimizer.close()
    return found


# -- the Python API on two hosts, with the defaults of 0.6.0: local steps, and one replica per host --------------------

# Without quantization, a run that continues across hosts differs from the saved one only by rounding.
LOSSLESS = {"algorithm": "allreduce", "lossless": True}
# 0.6.0 wrote these runs without it. They shard the model before they see the checkpoint, and so must add it.
BY_HOST = {"shard_group_size": "host"}


def zero_config(kind: str) -> dict[str, Any]:
    sharding = {"stage": int(kind[-1]), "reduce_bucket_size": 10**4, "stage3_param_persistence_threshold": 0}
    return {"train_micro_batch_size_per_gpu": 4, "gradient_clipping": 0.0, "zero_optimization": sharding}


def on_hosts(kind: str, script: Callable[[Stored], nn.Module]) -> Callable[[Stored], Any]:
    """Run a script with "ddp", "fsdp" or a ZeRO stage such as "zero2", and return its model's whole weights."""

    def run(stored: Stored) -> list[float]:
        from decent_opt._patching import revert_patches
        from tests.integrations.hugging_face.environment import launched
        from tests.integrations.hugging_face.sharded_trainer import as_on_gpus, whole_weights

        with launched() if kind == "ddp" else as_on_gpus(kind):
            try:
                return torch.cat([weight.flatten() for weight in whole_weights(script(stored)).values()]).tolist()
            finally:
                revert_patches()

    return run


def api_trainer(kind: str, options: dict[str, Any] | None = None) -> Callable[[Stored], Any]:
    def script(stored: Stored) -> nn.Module:
        from decent_opt.integrations.transformers import DecentTrainer, DecentTrainingArguments

        engines = {"ddp": {"use_cpu": True}, "fsdp": {"fsdp": "full_shard", "fsdp_config": {"version": 2}}}
        engine = engines.get(kind) or {"deepspeed": zero_config(kind) | {"gradient_clipping": "auto"}}
        with chdir(stored.scratch):  # The Trainer would store an absolute output_dir.
            arguments = DecentTrainingArguments(
                output_dir=stored.folder.name, max_steps=STEPS + MORE, save_steps=STEPS, per_device_train_batch_size=4,
                report_to=[], disable_tqdm=True, remove_unused_columns=False, learning_rate=0.01, **engine,
                dataloader_pin_memory=False,
            )  # fmt: skip
            model = Answers()
            if not stored.writes:  # Otherwise, starting over would end with the right weights too.
                nn.init.zeros_(model.net[0].weight)
            job = DecentTrainer(model=model, args=arguments, train_dataset=Pairs(), decent_opt=options)
            job.train(resume_from_checkpoint=None if stored.writes else str(stored.folder))
            if stored.writes and stored.rank == 0:
                shutil.copytree(Path(stored.folder.name, f"checkpoint-{STEPS}"), stored.folder, dirs_exist_ok=True)
        return model

    return on_hosts(kind, script)


def api_prepare(
    kind: str, options: dict[str, Any] | None = None, within_hosts: bool = False
) -> Callable[[Stored], Any]:
    def script(stored: Stored) -> nn.Module:
        from accelerate import Accelerator, DeepSpeedPlugin, FullyShardedDataParallelPlugin

        from decent_opt.integrations.accelerate import decentralized, prepare, shard_within_hosts

        if within_hosts:
            shard_within_hosts()
        plugin: dict[str, Any] = {}
        if kind == "fsdp":
            plugin["fsdp_plugin"] = FullyShardedDataParallelPlugin(fsdp_version=2)
        elif kind != "ddp":
            plugin["deepspeed_plugin"] = DeepSpeedPlugin(hf_ds_config=zero_config(kind))
        accelerator, module = Accelerator(**plugin), net()
        model, optimizer = prepare(accelerator, module, adamw(module), config=options)
        accelerator.register_for_checkpointing(nn.Linear(1, 1))
        method = model if kind.startswith("zero") else decentralized(optimizer)  # kept across the load
        for step in range(0 if stored.writes else STEPS, STEPS + MORE):
            if step == STEPS:
                (accelerator.save_state if stored.writes else accelerator.load_state)(str(stored.folder))
            accelerator.backward(loss(model, stored.rank, step))
            optimizer.step()
            optimizer.zero_grad()
        method.consensus_()
        return module

    return on_hosts(kind, script)


def api_initialize(kind: str, block: dict[str, Any], with_groups: bool = False) -> Callable[[Stored], Any]:
    def script(stored: Stored) -> nn.Module:
        from decent_opt.integrations.deepspeed import initialize, shard_groups

        model = net()
        config = zero_config(kind) | {"decent_opt": block}
        mpu = shard_groups() if with_groups else None
        engine = initialize(model=model, optimizer=adamw(model), config=config, mpu=mpu)[0]
        for step in range(0 if stored.writes else STEPS, STEPS + MORE):
            if step == STEPS:
                (engine.save_checkpoint if stored.writes else engine.load_checkpoint)(str(stored.folder))
            engine.backward(loss(engine, stored.rank, step))
            engine.step()
        return model

    return on_hosts(kind, script)


def fsdp_blocks(stored: Stored) -> list[float]:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    from decent_opt.integrations.fsdp_blocks import ShardedBlocks

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    model = net()
    fully_shard(model, mesh=mesh["shard"])
    hook = ShardedBlocks(model, mesh, estimator="error_feedback", warmup_steps=2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
    if stored.writes:
        train(model, optimizer, stored.rank, STEPS)
        checkpoint.save(stored.folder, model=model, hook=hook)
    else:
        checkpoint.load(stored.folder, model=model, hook=hook)
    train(model, optimizer, stored.rank, STEPS, STEPS + MORE)
    found = torch.cat([p.detach().full_tensor().flatten() for p in model.parameters()]).tolist()  # type: ignore
    hook.close()
    return found


def deepspeed_blocks(stored: Stored) -> list[float]:
    from decent_opt.integrations.deepspeed import initialize
    from tests.integrations.deepspeed.small_deepspeed import ready

    ready()
    model = net()
    options = {"estimator": "error_feedback", "warmup_steps": 2}
    config = {"train_micro_batch_size_per_gpu": 4, "gradient_clipping": 0.0, "decent_opt_blocks": options}
    engine, *_ = initialize(model=model, optimizer=sgd(model), config=config)
    if not stored.writes:
        engine.load_checkpoint(stored.folder)
    for step in range(engine.global_steps, STEPS + MORE):
        if stored.writes and step == STEPS:
            engine.save_checkpoint(stored.folder)
        engine.backward(loss(engine, stored.rank, step))
        engine.step()
    engine.decent.close()
    return values(model)


# -- unmodified scripts that are sharded across two hosts of two ranks -------------------------------------------------


def launcher_zero(stage: int, **options: Any) -> Callable[[Stored], Any]:
    """A ZeRO run that resumes without these options, and so has to find them in its checkpoint."""

    def run(stored: Stored) -> list[float]:
        import deepspeed

        from tests.helpers.own_layout import launcher
        from tests.integrations.deepspeed.small_deepspeed import ready, weights

        ready()
        sharding = {"stage": stage, "reduce_bucket_size": 10**4, "stage3_param_persistence_threshold": 0}
        config = {"train_micro_batch_size_per_gpu": 4, "gradient_clipping": 0.0, "zero_optimization": sharding}
        with launcher(host_size=2, **(options if stored.writes else {})):
            model = net()
            engine = deepspeed.initialize(model=model, optimizer=adamw(model), config=config)[0]
            for step in range(0 if stored.writes else STEPS, STEPS + MORE):
                if step == STEPS and stored.writes:
                    engine.save_checkpoint(str(stored.folder))
                elif step == STEPS:
                    assert engine.load_checkpoint(str(stored.folder))[0] is not None
                engine.backward(loss(engine, stored.rank, step))
                engine.step()
            assert engine.decent.monitor.report.is_sharded
            found = weights(engine).tolist()
            engine.decent.close()
        return found

    return run


def launcher_fsdp(stored: Stored) -> list[float]:
    import torch.distributed.checkpoint as dcp
    import torch.distributed.fsdp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    from tests.helpers.own_layout import launcher

    with launcher(host_size=2):
        model = torch.distributed.fsdp.fully_shard(net())
        optimizer = adamw(model)
        train(model, optimizer, stored.rank, STEPS if stored.writes else 0)
        saved = dict(zip(("model_state_dict", "optim_state_dict"), get_state_dict(model, optimizer), strict=True))
        if stored.writes:
            dcp.save(saved, checkpoint_id=stored.folder)
        else:
            dcp.load(saved, checkpoint_id=stored.folder)
            set_state_dict(model, optimizer, **saved)
        train(model, optimizer, stored.rank, STEPS, STEPS + MORE)
        return torch.cat([p.detach().full_tensor().flatten() for p in model.parameters()]).tolist()


def launcher_fsdp_cpd(stored: Stored) -> list[float]:
    """What `launcher_fsdp` has saved with local steps in 0.4.0. The script now asks for them, after it has loaded."""
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    from decent_opt.integrations.fsdp import decentralize

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    model = fully_shard(net(), mesh=mesh["shard"])
    optimizer = adamw(model)
    saved = dict(zip(("model_state_dict", "optim_state_dict"), get_state_dict(model, optimizer), strict=True))
    dcp.load(saved, checkpoint_id=stored.folder)
    set_state_dict(model, optimizer, **saved)
    optimizer = decentralize(model, optimizer, mesh=mesh, algorithm="cpd-paper", period=4)
    train(model, optimizer, stored.rank, STEPS, STEPS + MORE)
    found = torch.cat([p.detach().full_tensor().flatten() for p in model.parameters()]).tolist()
    optimizer.close()
    return found


# -- all of them ------------------------------------------------------------------------------------------------------

RUNS: dict[str, Callable[[Stored], Any]] = {
    "no_option": no_option,
    "overlap": around_adamw(algorithm="pd", period=4, overlap_steps=3),
    "outer_momentum": around_adamw(period=4, outer_momentum=0.5, warmup_steps=3),
    "sign_in_flight": around_adamw(period=4, algorithm="cpd", compressor="sign"),
    "int8_fresh": around_adamw(period=4, algorithm="cpd", compressor="int8", order="fresh"),
    "local_adamw": in_checkpoint(lambda m: LocalAdamW(m.parameters(), lr=0.01, warmup_steps=4, period=4, model=m)),
    "bfloat16": in_checkpoint(lambda m: PDSGDM(m.parameters(), lr=0.05, period=4, model=m), torch.bfloat16),
    "gossip_hook": with_hook(gossip, kept=False),
    "blocks_hook": with_hook(blocks, kept=True),
    "signs_hook": with_hook(signs, kept=True),
    "isaga": isaga,
    "state_dicts": state_dicts,
    "pickled_pdsgdm": pickled(lambda m: PDSGDM(m.parameters(), lr=0.05, period=4, model=m, overlap_steps=3)),
    "pickled_cpdsgdm": pickled(lambda m: CPDSGDM(m.parameters(), lr=0.05, period=4, model=m), by_torch=False),
    "pickled_local_adamw": pickled(lambda m: LocalAdamW(m.parameters(), lr=0.01, warmup_steps=4, period=4, model=m)),
    "pickled_iasgd": pickled(lambda m: IASGD(m.parameters(), lr=0.01, mu=0.1)),
    "trainer": trainer,
    "accelerate": accelerate,
    "deepspeed": deepspeed(stage=0),
    "zero": deepspeed(stage=2),
    "fsdp": fsdp,
    "default_adamw": default_method(adamw, steps=70),  # the first 64 rounds block
    "default_adamw_early": default_method(adamw, steps=STEPS),
    "default_sgd": default_method(sgd, steps=40),
    "unclipped_adamw": default_method(adamw, steps=70, clips=False),  # e56415f has no clip_grad_norm_
    "unclipped_sgd": default_method(sgd, steps=40, clips=False),
    "pickled_default_adamw": pickled(lambda m: Decentralized(adamw(m), model=m)),
    "pickled_default_sgd": pickled(lambda m: Decentralized(sgd(m), model=m)),
    "pickled_blocks_hook": pickled_hook(blocks),
    "pickled_signs_hook": pickled_hook(signs),
    "allreduce": allreduce(adamw, algorithm="allreduce"),
    "default_rmsprop": allreduce(rmsprop),
    "pickled_allreduce": pickled(lambda m: Decentralized(adamw(m), model=m, algorithm="allreduce", bits=3)),
    "pickled_default_rmsprop": pickled(lambda m: Decentralized(rmsprop(m), model=m, default_algorithm="allreduce")),
    "pickled_quantized_hook": pickled_quantized_hook,
    "saved_bits": saved_options(rmsprop, bits=2),
    "blocks": allreduce(sgd, algorithm="blocks"),
    "launcher_fsdp": launcher_fsdp,
    "launcher_zero1": launcher_zero(stage=1),
    "launcher_zero2": launcher_zero(stage=2),
    "launcher_zero3": launcher_zero(stage=3),
    "named_blocks_hook": with_hook(named_blocks, kept=True),
    "sparse": saved_options(sgd, algorithm="sparse"),
    "pickled_sparse_hook": lambda stored: pickled_quantized_hook(stored, algorithm="sparse"),
    "launcher_zero3_sparse": launcher_zero(stage=3, algorithm="sparse"),
    "launcher_fsdp_cpd": launcher_fsdp_cpd,
    "lost_host": lost_host(algorithm="allreduce"),
    "lost_host_cpd": lost_host(algorithm="cpd", period=4),
    "lost_host_onebit": lost_host(algorithm="onebit"),
    "lost_host_zero2": lost_host(zero_stage=2, algorithm="allreduce", host_size=1),
    "fsdp_blocks": fsdp_blocks,
    "deepspeed_blocks": deepspeed_blocks,
    "cpd_preset": cpd_preset,
    "cpd_preset_by_host": on_two_hosts(cpd_preset),
    "api_trainer_ddp": api_trainer("ddp"),
    "api_trainer_fsdp": api_trainer("fsdp"),
    "api_trainer_zero3": api_trainer("zero3"),
    "api_trainer_zero3_allreduce": api_trainer("zero3", LOSSLESS),
    "api_prepare_ddp": api_prepare("ddp"),
    "api_prepare_fsdp": api_prepare("fsdp", BY_HOST),
    "api_prepare_zero2_within_hosts": api_prepare("zero2", within_hosts=True),
    "api_prepare_fsdp_allreduce": api_prepare("fsdp", LOSSLESS),
    "api_initialize_zero0": api_initialize("zero0", {}),
    "api_initialize_zero2": api_initialize("zero2", BY_HOST),
    "api_initialize_zero3_groups": api_initialize("zero3", {}, with_groups=True),
    "api_initialize_zero1_allreduce": api_initialize("zero1", LOSSLESS),
    "pickled_ddp_allreduce": pickled_ddp(decentralized(algorithm="allreduce")),
    "pickled_ddp_cpd": pickled_ddp(decentralized(algorithm="cpd", period=8)),
    "pickled_ddp_blocks_hook": pickled_ddp(hooked(blocks)),
    "pickled_ddp_signs_hook": pickled_ddp(hooked(signs)),
    "pickled_cpd_preset": pickled(lambda m: Decentralized(adamw(m), model=m, algorithm="cpd", period=8)),
    "pickled_blocks": pickled(lambda m: Decentralized(sgd(m), model=m, algorithm="blocks")),
    "cpd_fitted": in_checkpoint(cpd_fitted),
    "pickled_cpd_fitted": pickled(cpd_fitted),
    "accelerate_on_one_rank": accelerate_on_one_rank,
}
# `sparse` saves neither its carry nor its residual, and FSDP2's own files hold only the average of the replicas.
INEXACT = {"sparse", "pickled_sparse_hook", "launcher_zero3_sparse", "launcher_fsdp_cpd"}
INEXACT |= {"lost_host_cpd", "lost_host_onebit", "lost_host_zero2"}  # The optimizer's state is lost with the host.
INEXACT |= {"accelerate_on_one_rank"}  # It saves only the first rank's optimizer state.
ONLY_LOADED = {"accelerate_on_one_rank", "launcher_fsdp_cpd"}  # No later release writes these.
RANKS = {"zero": 4, "fsdp": 4, "fsdp_blocks": 4, "default_adamw": 3, "default_adamw_early": 3, "default_sgd": 3}
"""Two by default. A sharded replica takes two ranks itself, and reducers keep residuals only with three or more."""
RANKS |= {name: 4 for name in RUNS if name.startswith(("launcher_", "api_")) or name == "cpd_preset_by_host"}


def run(rank: int, name: str, folder: str, writes: bool, scratch: str) -> list[float]:
    """One run as a rank; the folder is that of the format."""
    return RUNS[name](Stored(rank, Path(folder, name), writes, Path(scratch)))


def write(folder: Path, names: list[str]) -> None:
    """Store those of these runs that the folder has not yet, and the parameters that each rank ends with."""
    ends = folder / "ends.json"
    known = json.loads(ends.read_text("utf-8")) if ends.exists() else {}
    with RankPool(timeout=600, preload=["transformers.trainer"]) as pool, TemporaryDirectory() as scratch:
        for name in [name for name in names if name not in known]:
            shutil.rmtree(folder / name, ignore_errors=True)  # of a run that failed
            (folder / name).mkdir(parents=True)
            known[name] = pool.run(run, RANKS.get(name, 2), (name, str(folder), True, scratch))
            if name in INEXACT:
                known[name] = pool.run(run, RANKS.get(name, 2), (name, str(folder), False, scratch))
            lines = [f"{json.dumps(run)}: {json.dumps(end)}" for run, end in known.items()]
            ends.write_text("{\n" + ",\n".join(lines) + "\n}\n", "utf-8")
            print(name, "stored", flush=True)


if __name__ == "__main__":
    write(Path(sys.argv[1]).resolve(), sys.argv[2:] or [name for name in RUNS if name not in ONLY_LOADED])
