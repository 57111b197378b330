"""Checkpoints of released commits load, and training resumes with the same results."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from decent_opt import ConfigError
from decent_opt.sparse.method import Sparse
from decent_opt.testing import RankPool
from tests.released.runs import RANKS, Stored, api_initialize, api_prepare, net, run, values

ENDS = {
    folder: json.loads((folder / "ends.json").read_text("utf-8")) for folder in Path(__file__).parent.glob("format_*/")
}
if torch.__version__ >= "2.16":
    # Its `add` rounds bfloat16 differently. These are the results of commit 5fe6065 with that version.
    FIRST = Path(__file__).with_name("format_1")
    ENDS[FIRST] |= json.loads((FIRST / "ends-torch-2.16.json").read_text("utf-8"))
STORED = [(folder, name) for folder, ends in ENDS.items() for name in ends]
# Sums of a few numbers, in whatever order this processor adds them up. What is not loaded moves them by more than 1e-3.
TOLERANCE = 1e-5
# These had a global model, so another method takes their last steps. `test_global_model.py` checks what it starts from.
MIGRATED = re.compile(r"(pickled_)?default_(adamw|sgd).*|unclipped_adamw|lost_host_onebit|api_(?!.*allreduce).*")
WITHOUT_GLOBAL_MODEL = {"format_1_e56415f", "format_1_0.7.0", "format_1_0.8.0"}
# Their replicas had the look-ahead that only sharded models still have. Their matrices are too small to be delayed.
LOOKED_AHEAD = {("format_1_0.4.0", "sparse"), ("format_1_0.4.0", "pickled_sparse_hook")}


def run_with_look_ahead(*arguments: Any) -> list[float]:
    with mock.patch.object(Sparse, "moves_weights", True):
        return run(*arguments)


@pytest.mark.parametrize(("folder", "name"), STORED, ids=[f"{folder.name}-{name}" for folder, name in STORED])
def test_released_checkpoint_resumes_with_same_result(
    folder: Path, name: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    for module in (name, "deepspeed") if "zero" in name else (name,):
        if module in ("accelerate", "deepspeed"):
            pytest.importorskip(module)
    # DeepSpeed and meshes leave process groups behind, which would slow down the tests of the session's own pool.
    leaves_groups = name.startswith(("deepspeed", "zero", "fsdp", "launcher_", "lost_host", "api_"))
    pool: RankPool = request.getfixturevalue("deepspeed_ranks" if leaves_groups else "ranks")
    resume = run_with_look_ahead if (folder.name, name) in LOOKED_AHEAD else run
    found = pool.run(resume, RANKS.get(name, 2), (name, str(folder), False, str(tmp_path)))
    if MIGRATED.fullmatch(name) and folder.name not in WITHOUT_GLOBAL_MODEL:
        mean, expected = (torch.tensor(ends).mean(0) for ends in (found, ENDS[folder][name]))
        # The last third of the steps may be half as long, because `scale_steps` leaves a large rate alone.
        assert (mean - expected).norm() < 0.2 * (expected - torch.tensor(values(net()))).norm()
        return
    assert found == [pytest.approx(end, rel=0, abs=TOLERANCE) for end in ENDS[folder][name]]


def resume_across_hosts(rank: int, name: str, scratch: Path) -> None:
    script = api_prepare("fsdp") if name == "api_prepare_fsdp" else api_initialize("zero2", {})
    with pytest.raises(ConfigError, match=r"local steps.* shard_group_size="):
        script(Stored(rank, Path(__file__).with_name("format_1_0.6.0") / name, False, scratch))


@pytest.mark.parametrize("name", ["api_prepare_fsdp", "api_initialize_zero2"])
def test_local_steps_in_a_model_sharded_across_hosts_name_the_missing_option(
    deepspeed_ranks: RankPool, name: str, tmp_path: Path
) -> None:
    pytest.importorskip("deepspeed")
    deepspeed_ranks.run(resume_across_hosts, 4, (name, tmp_path))
