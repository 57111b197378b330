"""Jobs that the launcher leaves as they are: if it is turned off, and if its default method does not support them."""

from __future__ import annotations

import gc
import io
import os
import runpy
import sys
from contextlib import ExitStack, redirect_stderr
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decent_opt import _private_api, run
from decent_opt._patching import revert_patches
from decent_opt.integrations._internal.deepspeed.config_guard import refuse_unread_blocks
from decent_opt.integrations._internal.launcher_state import script as launcher_state
from decent_opt.launcher import accelerators, process_group, trainers
from decent_opt.testing import RankPool
from tests.helpers.combinations import quick
from tests.helpers.reports import fresh_reports
from tests.integrations.hugging_face.environment import launched

SCRIPT = str(Path(__file__).parent / "scripts" / "uncompressed.py")
MISSING = "decent-opt needs torch._removed for"
pytestmark = pytest.mark.timeout(300)


def run_job(rank: int, folder: Path, job: str, command: str | None) -> tuple[list[torch.Tensor] | None, list[str]]:
    """Run the script on two hosts, and return this rank's weights, unless it has failed, and our lines.

    Args:
        job: The script's arguments. A word in capitals names a private API that this version of torch lacks.
        command: Variables and the launcher's flags, or None to run without the launcher.
    """
    words = (command or "").split()
    variables = dict(word.split("=", 1) for word in words if "=" in word) | {"GROUP_RANK": str(rank)}
    arguments = [str(folder), *(word for word in job.split() if not word.isupper())]
    weights = folder / f"{rank}.pt"
    weights.unlink(missing_ok=True)
    gc.collect()
    refuse_unread_blocks()  # as after the import of decent_opt
    with ExitStack() as stack, fresh_reports(), redirect_stderr(io.StringIO()) as messages:
        stack.callback(revert_patches)
        stack.enter_context(launched())
        stack.enter_context(mock.patch.dict(os.environ, variables))
        stack.enter_context(mock.patch.object(sys, "path", list(sys.path)))
        stack.enter_context(mock.patch.object(sys, "argv", [SCRIPT, *arguments]))
        for name in filter(str.isupper, job.split()):
            stack.enter_context(mock.patch.dict(getattr(_private_api, name).needs, torch=("_removed",)))
        if "TRANSFORMERS" in job:  # It is checked when the module is imported.
            stack.enter_context(mock.patch.dict(sys.modules))
            sys.modules.pop("decent_opt.integrations.transformers", None)
            trainers._with_mixin.cache_clear()
        if command is None:
            if "deepspeed" in job:  # On CPUs, each of Accelerate's ranks would otherwise train alone.
                accelerators._connect_cpu_ranks(sys.modules["accelerate.state"])
            runpy.run_path(SCRIPT)
        else:
            sys.argv = ["run", *(word for word in words if "=" not in word), *sys.argv]
            try:
                run.main()
            except SystemExit as end:
                print(end.code, file=sys.stderr)
    lines = [line for line in messages.getvalue().splitlines() if "decent-opt" in line]
    return (torch.load(weights) if weights.exists() else None), lines


def only_line(ranks: RankPool, folder: Path, job: str, command: str = "", plain_job: str | None = None) -> str:
    """Check that a job has the weights of its plain run, and return the one line that the launcher has printed."""
    if job.startswith("zero") or "deepspeed" in job:
        pytest.importorskip("deepspeed")
    (first, lines), (second, quiet) = ranks.run(run_job, 2, (folder, job, command))
    expected = [weights for weights, _ in ranks.run(run_job, 2, (folder, plain_job or job, None))]
    assert first is not None, lines
    torch.testing.assert_close([first, second], expected, rtol=0, atol=0)
    assert quiet == []
    assert len(lines) == 1, lines
    return lines[0]


def errors_of(ranks: RankPool, folder: Path, job: str, command: str) -> list[str]:
    """Check that a job fails on all ranks, and return their errors."""
    results = ranks.run(run_job, 2, (folder, job, command))
    assert [weights for weights, _ in results] == [None, None]
    return [lines[-1] for _, lines in results]


def test_the_launcher_changes_the_weights_of_a_supported_job(own_ranks: RankPool, tmp_path: Path) -> None:
    (plain, _), _ = own_ranks.run(run_job, 2, (tmp_path, "ddp", None))
    (compressed, _), _ = own_ranks.run(run_job, 2, (tmp_path, "ddp", "--require"))
    assert not torch.equal(plain[0], compressed[0])


@pytest.mark.parametrize(
    ("job", "command", "plain_job", "setting"),
    [
        ("ddp enable", "--config off", "ddp", "--config off"),
        ("ddp enable", "DECENT_OPT_DISABLE=1 --config lossless", "ddp", "DECENT_OPT_DISABLE=1"),
        ("trainer", "DECENT_OPT_CONFIG=off", None, "DECENT_OPT_CONFIG='off'"),
        ("zero 2 block", "--config off", "zero 2", "--config off"),
    ],
)
def test_off(own_ranks: RankPool, tmp_path: Path, job: str, command: str, plain_job: str | None, setting: str) -> None:
    line = only_line(own_ranks, tmp_path, job, command, plain_job)
    assert line == f"decent-opt: turned off by {setting}, so the job runs unchanged."


@pytest.mark.parametrize("job", quick(["fsdp2"], ["ddp", "fsdp2"]))
def test_enable_off_undoes_the_launchers_patches(tmp_path: Path, job: str) -> None:
    with RankPool(timeout=200, patience=5) as new_ranks:  # No earlier model may be alive.
        line = only_line(new_ranks, tmp_path, f"{job} enable_off", plain_job=job)
    assert line == "decent-opt: turned off by decent_opt.enable('off'), so the job runs unchanged."


def enabled_although_disabled(rank: int, folder: Path) -> tuple[list[torch.Tensor] | None, list[str]]:
    with mock.patch.dict(os.environ, DECENT_OPT_DISABLE="1"):
        return run_job(rank, folder, "ddp enable", None)


def test_the_variable_disables_enable_without_the_launcher(own_ranks: RankPool, tmp_path: Path) -> None:
    (plain, _), _ = own_ranks.run(run_job, 2, (tmp_path, "ddp", None))
    (weights, lines), (_, quiet) = own_ranks.run(enabled_although_disabled, 2, (tmp_path,))
    torch.testing.assert_close(weights, plain, rtol=0, atol=0)
    assert (lines, quiet) == (["decent-opt: turned off by DECENT_OPT_DISABLE=1, so the job runs unchanged."], [])


def test_the_command_overrides_enable_off(own_ranks: RankPool, tmp_path: Path) -> None:
    (_, lines), _ = own_ranks.run(run_job, 2, (tmp_path, "ddp enable_off", "--config allreduce"))
    assert lines[0] == "decent-opt: ignoring decent_opt.enable('off'), in favor of --config allreduce"
    assert "4-bit all-reduce" in lines[1]


@pytest.mark.parametrize("command", ["--config off", "DECENT_OPT_CONFIG=off"])
def test_own_calls_still_apply_with_a_warning(own_ranks: RankPool, tmp_path: Path, command: str) -> None:
    (expected, _), _ = own_ranks.run(run_job, 2, (tmp_path, "ddp decentralize", None))
    (weights, (_, warning)), (_, quiet) = own_ranks.run(run_job, 2, (tmp_path, "ddp decentralize", command))
    torch.testing.assert_close(weights, expected, rtol=0, atol=0)
    assert "the script calls decent-opt itself" in warning
    assert quiet == []


SETTINGS = {
    "by_hand": "that none of them wraps",
    "by_hand megatron": "SGD with Megatron's FSDP",
    "ddp python_reducer": 'optimize_ddp must not be "python_reducer"',
    "accelerate python_reducer": 'optimize_ddp must not be "python_reducer"',
    "accelerate zero_redundancy": "ZeroRedundancyOptimizer",
    "trainer python_reducer": 'optimize_ddp must not be "python_reducer"',
    "trainer layerwise": "steps inside backward()",
    "trainer deepspeed layerwise": "steps inside backward()",
    "trainer several_gpus": "n_gpu must be at most 1",
}
VERSIONS = quick(
    [
        "ddp LAUNCHER_DDP", "fsdp2 FSDP_COLLECTIVES", "fsdp1 FSDP1", "zero 2 ZERO2_GRADIENTS", "accelerate ACCELERATE",
        "trainer TRANSFORMERS",
    ],
    [
        "ddp LAUNCHER_DDP", "ddp DDP_HOOKS", "ddp ALLREDUCE", "ddp PROCESS_GROUPS",
        "fsdp2 LAUNCHER_FSDP", "fsdp2 FSDP", "fsdp2 FSDP_COLLECTIVES", "fsdp2 hybrid FSDP_ALLREDUCE",
        "fsdp1 LAUNCHER_FSDP1", "fsdp1 FSDP1", "fsdp1 FSDP1_SHARDS",
        "zero 0 DEEPSPEED", "zero 0 DEEPSPEED_LOCAL_STEPS", "zero 1 ZERO_CHECKPOINTS", "zero 2 ZERO2_GRADIENTS",
        "zero 3 ZERO3_GRADIENTS", "zero 3 PROCESS_GROUPS",
        "accelerate ACCELERATE", "accelerate ALLREDUCE", "trainer TRANSFORMERS", "trainer ACCELERATE",
        "trainer ALLREDUCE", "trainer deepspeed ZERO2_GRADIENTS",
    ],
)  # fmt: skip


@pytest.mark.parametrize("job", [*SETTINGS, *VERSIONS])
def test_an_unsupported_job_trains_uncompressed_unless_required(own_ranks: RankPool, tmp_path: Path, job: str) -> None:
    reason = SETTINGS.get(job, MISSING)
    warning = only_line(own_ranks, tmp_path, job)
    assert " trains uncompressed. For compression, " in warning
    assert reason in warning
    assert all(reason in error for error in errors_of(own_ranks, tmp_path, job, "--require"))


def test_a_block_without_a_method_does_not_stop_a_plain_engine(own_ranks: RankPool, tmp_path: Path) -> None:
    assert MISSING in only_line(own_ranks, tmp_path, "zero 2 block ZERO2_WEIGHTS", plain_job="zero 2")


@pytest.mark.parametrize("config", ["allreduce", "lossless", '{"bits":2}'])
def test_a_chosen_method_raises(own_ranks: RankPool, tmp_path: Path, config: str) -> None:
    errors = errors_of(own_ranks, tmp_path, "ddp python_reducer", f"--config {config}")
    assert all('optimize_ddp must not be "python_reducer"' in error for error in errors)


@pytest.mark.parametrize(
    ("job", "reason"),
    [("ddp own_hook", "the communication hook allreduce_hook of Net"), ("by_hand bypassed", "Net is not compressed")],
)
def test_require_turns_other_warnings_into_errors(own_ranks: RankPool, tmp_path: Path, job: str, reason: str) -> None:
    for error in errors_of(own_ranks, tmp_path, job, "--require"):
        assert f"--require needs compressed gradients, but {reason}" in error


def with_own_version(rank: int, folder: Path) -> list[str]:
    with (
        mock.patch.dict(launcher_state.differing_versions),
        mock.patch.object(process_group.metadata, "version") as version,
    ):
        version.return_value = f"2.{rank}"
        process_group.check_all_ranks(dist.PrefixStore(str(folder), dist.distributed_c10d._get_default_store()))
        return run_job(rank, folder, "ddp LAUNCHER_DDP", "")[1]


def test_a_rank_does_not_fall_back_if_others_have_another_version(own_ranks: RankPool, tmp_path: Path) -> None:
    (*_, error), _ = own_ranks.run(with_own_version, 2, (tmp_path,))
    assert "All ranks must have the same version of torch, got 2.0 on rank 0 and 2.1 on rank 1." in error
