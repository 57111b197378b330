"""Hosts agree on a checkpoint before any of them loads it. Its path may differ between hosts."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist

from decent_opt.config import DecentConfig
from decent_opt.errors import Disagreement
from decent_opt.exchange.replacements import Replacements
from decent_opt.integrations._internal.deepspeed.checkpoint import Checkpoints
from decent_opt.integrations._internal.hugging_face.resume_check import agree_before_loading, agree_on_resume
from decent_opt.testing import run_ranks

pytestmark = pytest.mark.timeout(60)


def refusal(call: Callable[[], object]) -> str:
    """The sentence with which the call is refused; nothing if it is not."""
    try:
        call()
    except Disagreement as error:
        return str(error)
    return ""


def with_trainer(rank: int, base: str) -> list[str]:
    """The Trainer resumes from step 3 on both machines; then from step 4 on one; then one finds nothing."""
    own = Path(base, f"machine-{rank}")
    (own / "decent_opt").mkdir(parents=True)
    trainer: Any = SimpleNamespace(args=SimpleNamespace(world_size=2, output_dir=base, ddp_timeout=20))
    heard = []
    for step in (3, 3 + rank):
        (own / "trainer_state.json").write_text(json.dumps({"global_step": step}))
        heard.append(refusal(lambda: agree_on_resume(trainer, str(own))))
    return [*heard, refusal(lambda: agree_on_resume(trainer, None if rank else str(own)))]


def test_a_trainer_resumes_from_the_same_step_everywhere(tmp_path: Path) -> None:
    for alike, later, nothing in run_ranks(with_trainer, 2, "loopback", (str(tmp_path),)):
        assert alike == ""
        assert later.startswith("resume_from_checkpoint must be the same on all ranks")
        assert "of step 3 with" in later and "of step 4 with" in later
        assert "no checkpoint" in nothing


def with_accelerate(rank: int, base: str) -> tuple[list[Any], str]:
    own, loaded = Path(base, f"machine-{rank}"), []
    (own / "decent_opt").mkdir(parents=True)
    accelerator: Any = SimpleNamespace(load_state=lambda *args, **kwargs: loaded.append((*args, kwargs)))
    accelerator.is_fsdp2 = False
    accelerator._load_model_state_pre_hook = {}
    accelerator.register_load_state_pre_hook = lambda hook: None
    agree_before_loading(accelerator)
    accelerator.load_state(f"{own}/", strict=False)
    if rank == 1:
        shutil.rmtree(own)
    return loaded, refusal(lambda: accelerator.load_state(own))


def interrupted(rank: int, base: str) -> list[Any]:
    """The run was killed while it saved step 6, on the second machine before it had written anything of it."""
    own = Path(base, f"machine-{rank}")
    for step in (2, 4, 6)[: 3 - rank]:
        (own / f"checkpoint-{step}").mkdir(parents=True)
        if step < 6:
            (own / f"checkpoint-{step}" / "trainer_state.json").write_text(json.dumps({"global_step": step}))
    args = SimpleNamespace(world_size=2, output_dir=str(own), ddp_timeout=20)
    trainer: Any = SimpleNamespace(args=args)
    found = [
        agree_on_resume(trainer, asked)
        for asked in (True, "true", str(own / "checkpoint-6"), str(own / "checkpoint-2"))
    ]
    if rank:
        shutil.rmtree(own)  # another machine takes its place
    found.append(agree_on_resume(trainer, True))
    assert (own / "checkpoint-4" / "trainer_state.json").is_file()
    args.output_dir = str(own / "checkpoint-4")  # where nothing was saved yet
    return [*(str(Path(path).relative_to(own)) for path in found), agree_on_resume(trainer, True)]


def test_interrupted_checkpoint_falls_back_to_previous(tmp_path: Path) -> None:
    for found in run_ranks(interrupted, 2, "loopback", (str(tmp_path),)):
        assert found == ["checkpoint-4", "checkpoint-4", "checkpoint-4", "checkpoint-2", "checkpoint-4", True]


def without_weights(rank: int, base: str) -> dict[str, str]:
    """As transformers 5.27 writes on a second machine: all but the weights; each has a random state of its own."""
    own = Path(base, f"machine-{rank}", "checkpoint-3")
    (own / "decent_opt" / f"rank-{rank}-of-2").mkdir(parents=True)
    (own / f"rng_state_{rank}.pth").write_text(f"of rank {rank}")
    if not rank:
        (own / "model.safetensors").write_text("weights")
    (own / "trainer_state.json").write_text(json.dumps({"global_step": 3}))
    trainer: Any = SimpleNamespace(args=SimpleNamespace(world_size=2, output_dir=str(own.parent), ddp_timeout=20))
    assert agree_on_resume(trainer, str(own)) == str(own)
    assert (own / "decent_opt" / f"rank-{rank}-of-2").is_dir()
    return {file.name: file.read_text() for file in own.glob("[!.]*") if file.is_file()}


def test_missing_weights_come_from_another_host(tmp_path: Path) -> None:
    first, second = run_ranks(without_weights, 2, "loopback", (str(tmp_path),))
    assert second["model.safetensors"] == "weights"
    assert second["rng_state_1.pth"] == "of rank 1"
    assert first.keys() == {"model.safetensors", "trainer_state.json", "rng_state_0.pth"}


def test_accelerate_loads_where_all_have_the_folder(tmp_path: Path) -> None:
    for rank, (loaded, gone) in enumerate(run_ranks(with_accelerate, 2, "loopback", (str(tmp_path),))):
        assert loaded == [(f"{tmp_path}/machine-{rank}/", {"strict": False})]
        assert gone.startswith("input_dir must be the same on all ranks") and "no folder" in gone


def with_deepspeed(rank: int, base: str) -> tuple[list[Any], list[str]]:
    """An engine that only notes where it loads from: what DeepSpeed does there is tested with the real one."""
    loaded: list[Any] = []

    def save(folder: str, tag: str, client_state: dict[str, Any], save_latest: bool) -> None:
        assert not save_latest  # before all of it is there

    def load(
        load_dir: str, tag: str | None = None, load_optimizer_states: bool = True, load_module_only: bool = False
    ) -> tuple[str, dict[str, Any]]:
        loaded.append((load_dir, tag))
        return "path", {}

    def new_engine() -> Any:
        engine = SimpleNamespace(
            save_checkpoint=save, load_checkpoint=load, save_16bit_model=None, global_steps=3, global_rank=rank,
            world_size=2, zero_optimization_stage=lambda: 0,
            checkpoint_engine=SimpleNamespace(save=torch.save, makedirs=os.makedirs),
            _copy_recovery_script=lambda folder: None, _get_shared_params=dict,
        )  # fmt: skip
        rounds = SimpleNamespace(
            flush_state=lambda: None,
            transport=SimpleNamespace(rank=rank, size=2),
            alone=False,
        )
        carrier = SimpleNamespace(state_dict=lambda: {"groups": [{"decent_step": 3}], "state": []})
        decent: Any = SimpleNamespace(
            engine=engine, rounds=rounds, carrier=carrier, masters=SimpleNamespace(shares=False, padding=list),
            enter_loaded=lambda saved: None, config=DecentConfig(), replacements=Replacements(),
        )  # fmt: skip
        Checkpoints(decent)
        return engine

    own = f"{base}/machine-{rank}"
    for name in ("run", "another run"):
        new_engine().save_checkpoint(f"{base}/{name}")
        dist.barrier()
        shutil.copytree(f"{base}/{name}", f"{own}/{name}")
    new, heard = new_engine(), []
    new.load_checkpoint(f"{own}/run")
    heard.append(refusal(lambda: new.load_checkpoint(f"{own}/{'another run' if rank else 'run'}")))
    if rank == 1:
        Path(own, "run", "latest").write_text("global_step2")
    heard.append(refusal(lambda: new.load_checkpoint(f"{own}/run")))
    if rank == 1:
        shutil.rmtree(f"{own}/run")
    heard.append(refusal(lambda: new.load_checkpoint(f"{own}/run")))
    heard.append(refusal(lambda: new.load_checkpoint(f"{own}/run", "global_step3", load_module_only=True)))
    return loaded, heard


def test_deepspeed_loads_the_same_checkpoint_everywhere(tmp_path: Path) -> None:
    for rank, (loaded, heard) in enumerate(run_ranks(with_deepspeed, 2, args=(str(tmp_path),))):
        assert loaded == [(f"{tmp_path}/machine-{rank}/run{'/replica-1' if rank else ''}", "global_step3")]
        another, earlier, gone, without_states = heard
        assert another.startswith("run of the checkpoint must be the same on all ranks")
        assert (
            earlier.startswith("tag of the checkpoint must be the same on all ranks")
            and "'global_step2' on rank" in earlier
        )
        assert gone.startswith("tag of the checkpoint must be the same on all ranks")
        assert "none, without a file 'latest' on rank" in gone
        assert without_states.startswith("folder of the checkpoint must be the same on all ranks")
