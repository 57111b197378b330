"""`shard_within_hosts` makes a plugin for ZeRO-3 or FSDP2 shard inside each host: two hosts of two ranks."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import torch
from accelerate.utils import DummyOptim
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

from decent_opt._patching import revert_patches
from decent_opt.integrations.accelerate import averaged, prepare, shard_within_hosts
from decent_opt.testing import RankPool
from tests.integrations.hugging_face.sharded_accelerators import accelerator_of
from tests.integrations.hugging_face.sharded_trainer import (
    ALLREDUCE,
    ONE_BIT,
    TEXTS,
    as_on_gpus,
    save_base,
    whole_weights,
)
from tests.integrations.hugging_face.small_trainer import NEW

pytest.importorskip("deepspeed", reason="deepspeed is not installed")
pytestmark = [pytest.mark.timeout(300), pytest.mark.skipif(not NEW, reason="loading by host needs transformers 5")]


def train_and_resume(rank: int, root: Path, kind: str, options: dict[str, Any]) -> dict[str, Any]:
    with as_on_gpus(kind), ExitStack() as stack:
        stack.callback(revert_patches)
        shard_within_hosts()
        accelerator = accelerator_of(kind)
        student, teacher = (AutoModelForCausalLM.from_pretrained(root / "base") for _ in range(2))
        base = torch.optim.AdamW(student.parameters(), lr=0.01) if kind == "fsdp" else DummyOptim(student.parameters())
        model, optimizer = prepare(accelerator, student, base, config=options)
        found: dict[str, Any] = {"start": whole_weights(student)}

        def train(step: int) -> None:
            texts = TEXTS[8 * step + 2 * rank :][:2]
            accelerator.backward(model(input_ids=texts, labels=texts).loss)
            optimizer.step()
            optimizer.zero_grad()

        train(0)
        folder = str(root / "aabb"[rank])
        accelerator.project_configuration.save_on_each_node = True
        accelerator.save_state(folder)
        for name in ("end", "resumed"):
            train(1)
            with averaged(optimizer) if kind == "fsdp" else model.averaged():
                found[name] = whole_weights(student)
            accelerator.load_state(folder)
        if kind == "fsdp":
            teacher = accelerator.prepare(teacher)
        for name, one in [("student", student), ("teacher", teacher)]:
            weight = one.model.layers[0].mlp.up_proj.weight
            found[name] = (weight.to_local() if kind == "fsdp" else weight.ds_tensor).numel()
        return found


@pytest.mark.long
@pytest.mark.parametrize("options", [ALLREDUCE, ONE_BIT], ids=["allreduce", "1-bit"])
@pytest.mark.parametrize("kind", ["zero3", "fsdp"])
def test_shards_within_hosts_and_resumes_without_shared_folder(
    deepspeed_ranks: RankPool, tmp_path: Path, kind: str, options: dict[str, Any]
) -> None:
    save_base(tmp_path)
    found = deepspeed_ranks.run(train_and_resume, 4, (tmp_path, kind, options))
    for own in found:
        assert own["student"] == own["teacher"] == 32 * 64 / 2
        for name, weight in load_file(tmp_path / "base" / "model.safetensors").items():
            assert torch.equal(own["start"][name], weight)
            assert not torch.equal(own["end"][name], weight)
            assert torch.equal(own["end"][name], found[0]["end"][name])
            assert torch.equal(own["resumed"][name], own["end"][name])
