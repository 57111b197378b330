"""TRL's precomputed reference log-probabilities reach hosts that share no dataset cache."""

from __future__ import annotations

import math
import runpy
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from decent_opt._patching import revert_patches
from decent_opt.integrations.transformers import DecentTrainerMixin
from decent_opt.testing import RankPool
from tests.integrations.hugging_face.environment import launched, on_hosts
from tests.recipes.launching import ROOT
from tests.recipes.sft_runs import last_log
from tests.recipes.toys import pairs, write_chat_model, write_lines

trl = pytest.importorskip("trl", reason="trl is not installed")

ROWS = [{"prompt": english, "chosen": french, "rejected": "user"} for english, french in pairs(9, 1)]


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> str:
    return write_chat_model(tmp_path_factory.mktemp("model"))


def stable_fingerprints() -> Any:
    """Keep TRL's cache key, which covers the pickled arguments, equal between the jobs of one process."""
    prepare = trl.DPOTrainer._prepare_dataset

    def prepare_and_name(*args: Any, **kwargs: Any) -> Any:
        dataset = prepare(*args, **kwargs)
        dataset._fingerprint = str(len(dataset))
        return dataset

    return mock.patch.object(trl.DPOTrainer, "_prepare_dataset", prepare_and_name)


def run_copied_recipe(rank: int, hosts: str, folder: Path, flags: list[str]) -> bool:
    """Run the recipe as a script, and return whether it has computed the reference's log-probabilities."""
    compute = trl.DPOTrainer.compute_ref_log_probs
    cache = mock.patch("datasets.config.HF_DATASETS_CACHE", folder / hosts[rank])
    spy = mock.patch.object(trl.DPOTrainer, "compute_ref_log_probs", autospec=True, side_effect=compute)
    command = mock.patch("sys.argv", ["dpo.py", *flags])
    with launched(), on_hosts(hosts), stable_fingerprints(), cache, command, spy as calls:
        runpy.run_path(str(ROOT / "recipes/dpo.py"), run_name="__main__")
    revert_patches()
    return bool(calls.called)


@pytest.mark.parametrize(
    ("method", "launches"),
    [
        ("allreduce", ["ab", "ac"]),
        pytest.param("off", ["ab", "cb"], marks=pytest.mark.long),
        pytest.param("allreduce", ["aabb"], marks=pytest.mark.long),
    ],
)
def test_dpo_precomputes_on_separate_and_replaced_disks(
    own_ranks: RankPool, model: str, tmp_path: Path, method: str, launches: list[str]
) -> None:
    given = {"data": write_lines(tmp_path / "a.jsonl", ROWS), "test": write_lines(tmp_path / "b.jsonl", ROWS[4:])}
    given |= {"model": model, "decent_opt": method, "precompute_ref_log_probs": True, "use_cpu": True, "bf16": False}
    given |= {"max_steps": 1, "learning_rate": 0, "per_device_train_batch_size": 2, "save_strategy": "no"}
    output = tmp_path / "out"
    flags = [f"--{name}={value}" for name, value in (given | {"output_dir": output}).items()]
    for hosts in launches:
        has_computed = own_ranks.run(run_copied_recipe, len(hosts), (hosts, tmp_path, flags))
        assert set(has_computed) == {hosts == launches[0]}
        for name in ("train_loss", "eval_loss"):  # The model equals its reference, up to float32 rounding.
            assert last_log(output, name) == pytest.approx(math.log(2), abs=1e-5)


def precomputed(rank: int, kind: str, model: str, folder: Path) -> dict[str, Any]:
    from datasets import Dataset

    with launched():
        arguments = getattr(trl, f"{kind}Config")(str(folder), use_cpu=True, bf16=False, precompute_ref_log_probs=True)
        trainer = type("Trainer", (DecentTrainerMixin, getattr(trl, f"{kind}Trainer")), {})
        columns = trainer(model, args=arguments, train_dataset=Dataset.from_list(ROWS)).train_dataset.to_dict()
    revert_patches()
    return {name: values for name, values in columns.items() if name.startswith("ref_")}


@pytest.mark.parametrize("kind", ["KTO", pytest.param("DPO", marks=pytest.mark.long)])
def test_own_script_precomputes_a_dataset_in_memory(own_ranks: RankPool, model: str, tmp_path: Path, kind: str) -> None:
    first, second = own_ranks.run(precomputed, 2, (kind, model, tmp_path))  # Each process has its own temporary cache.
    assert first and first == second


def cache_files_by_shard(rank: int, model: str, folder: Path) -> list[str]:
    from datasets import Dataset
    from transformers import AutoModelForCausalLM

    files = []
    with launched(), stable_fingerprints():
        arguments = trl.DPOConfig(str(folder), use_cpu=True, bf16=False, precompute_ref_log_probs=True)
        trainer = type("Trainer", (DecentTrainerMixin, trl.DPOTrainer), {})
        rows = Dataset.from_list(ROWS).map(dict, cache_file_name=str(folder / str(rank) / "rows.arrow"))
        for value in (1.0, 2.0, 1.0):
            policy = AutoModelForCausalLM.from_pretrained(model)
            policy.lm_head.weight.ds_tensor = torch.full([4], rank * value)  # ZeRO-3's shard, which `state_dict` omits
            files.append(trainer(policy, args=arguments, train_dataset=rows).train_dataset.cache_files[1]["filename"])
    revert_patches()
    return files


def test_another_zero3_model_does_not_reuse_the_cache(own_ranks: RankPool, model: str, tmp_path: Path) -> None:
    for first, other, again in own_ranks.run(cache_files_by_shard, 2, (model, tmp_path)):
        assert first == again != other
