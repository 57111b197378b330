"""`decent-opt run -- COMMAND` with real launchers on the loopback interface, and a stand-in for pdsh."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path
from unittest import mock

import pytest
import torch.distributed as dist
from typer.testing import CliRunner

from decent_opt import Disagreement, __version__
from decent_opt._marker import MARKER
from decent_opt.cli import app
from decent_opt.launcher import supervisor
from decent_opt.run import read_arguments
from tests.helpers.ports import reserve_port
from tests.helpers.reports import forget_reports
from tests.launcher.commands import ACCELERATE, ROOT, check_active, launch
from tests.launcher.handshake import check_as_rank_0_of_2

DDP = str(ROOT / "tests" / "launcher" / "scripts" / "ddp_variants.py")
TORCHRUN = ["torchrun", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]

# Runs DeepSpeed's remote command twice on this machine, with an empty environment as after ssh.
PDSH = """#!/bin/sh
rm -f options.json
shift 5
on_node() { env -i PATH="$PATH" GLOO_SOCKET_IFNAME=lo OMP_NUM_THREADS=1 sh -c "$(echo "$2" | sed "s/%n/$1/")"; }
on_node 1 "$*" &
on_node 0 "$*" && wait $!
"""
INSPECT = """
import os, torch, torch.distributed as dist
from torch.utils.data import DataLoader

dist.init_process_group("gloo")
functions = (DataLoader.__iter__, dist.barrier, torch.nn.utils.clip_grad_norm_)
assert not any("decent_opt" in function.__code__.co_filename for function in functions)
assert "bootstrap" not in os.environ["PYTHONPATH"], "the helpers of a rank must be left alone"
dist.barrier()
"""


def write_program(folder: Path, name: str, text: str) -> None:
    (folder / name).write_text(text, "utf-8")
    (folder / name).chmod(0o755)


def test_options_reach_ranks_that_lack_the_file(tmp_path: Path) -> None:
    job = "rm options.json; export WORLD_SIZE=2 MASTER_ADDR=127.0.0.1\n"
    job += 'RANK=1 "$@" & RANK=0 "$@" && wait $!'
    words = ["--config", "options.json", "--", "sh", "-c", job, "job", "python", DDP, "."]
    check_active(*launch(tmp_path, *words, module="decent_opt.run"), bits=3)


@pytest.mark.long
def test_torchrun(tmp_path: Path) -> None:
    check_active(*launch(tmp_path, "--", *TORCHRUN, ACCELERATE, ".", "together"), bits=4)


@pytest.mark.long
def test_torchrun_with_a_script_that_trains_nothing(tmp_path: Path) -> None:
    (tmp_path / "idle.py").write_text(INSPECT, "utf-8")
    _, messages = launch(tmp_path, *TORCHRUN, "idle.py")
    assert messages.count("decent-opt:") == 1
    assert messages.splitlines()[-1].startswith("decent-opt: never became active on this host")


@pytest.mark.long
@pytest.mark.parametrize("words", [["--config", "off", "--"], ["--", "env", "DECENT_OPT_DISABLE=1"]], ids=" ".join)
def test_torchrun_turned_off(tmp_path: Path, words: list[str]) -> None:
    code = "import torch.distributed as dist\n"
    code += "assert 'decent_opt' not in dist.init_process_group.__code__.co_filename\n"
    (tmp_path / "plain.py").write_text(code, "utf-8")
    _, messages = launch(tmp_path, *words, *TORCHRUN, "plain.py")
    assert messages.count("decent-opt:") == 1
    assert "so the job runs unchanged" in messages


@pytest.mark.long
def test_both_forms_at_once(tmp_path: Path) -> None:
    inner = ["-m", "decent_opt.run", "--config", '{"algorithm": "allreduce", "bits": 2}', DDP, "."]
    printed, messages = launch(tmp_path, "--config", "onebit", "--", *TORCHRUN, *inner)
    warning, _, messages = messages.partition("\n")
    assert warning.startswith("decent-opt: Ignoring algorithm='onebit' from --config onebit")
    check_active(printed, messages, bits=2)


@pytest.mark.long
def test_a_script_that_starts_torchrun_itself(tmp_path: Path) -> None:
    code = f"import subprocess, sys; sys.exit(subprocess.call({[*TORCHRUN, DDP, '.']}))"
    (tmp_path / "launcher.py").write_text(code, "utf-8")
    check_active(*launch(tmp_path, "launcher.py", module="decent_opt.run"), bits=4)


@pytest.mark.long
def test_accelerate_launch(tmp_path: Path) -> None:
    flags = ["--multi_gpu", "--num_processes=2", "--main_process_ip=127.0.0.1", f"--main_process_port={reserve_port()}"]
    check_active(*launch(tmp_path, "--", "accelerate", "launch", *flags, ACCELERATE, ".", "together"), bits=4)


@pytest.mark.long
def test_deepspeed_over_pdsh(tmp_path: Path) -> None:
    pytest.importorskip("deepspeed")
    write_program(tmp_path, "pdsh", PDSH)
    (tmp_path / "hosts").write_text("first slots=1\nsecond slots=1\n", "utf-8")
    flags = ["--hostfile=hosts", "--no_ssh_check", "--master_addr=127.0.0.1", f"--master_port={reserve_port()}"]
    check_active(*launch(tmp_path, "--config", "options.json", "--", "deepspeed", *flags, DDP, "."), bits=3)


@pytest.mark.long
def test_the_command_is_merged_with_deepspeeds_block(tmp_path: Path) -> None:
    pytest.importorskip("deepspeed")
    script = str(Path(DDP).with_name("deepspeed_block.py"))
    printed, messages = launch(tmp_path, "--config", "lossless", "--", *TORCHRUN, script)
    (result,) = [json.loads(line) for line in printed.splitlines() if line.startswith('{"')]
    assert result["options"] == {"algorithm": "allreduce", "lossless": True, "shard_group_size": 1}
    assert result["shards"] == 1, "zero.Init must follow the block too"
    assert "average their gradients without quantization" in messages
    (warning,) = re.findall("Ignoring .*", messages)
    assert warning == """Ignoring bits=2 from "decent_opt" in DeepSpeed's config, in favor of --config lossless."""


@pytest.mark.long
def test_deepspeed_is_not_turned_into_ddp_on_cpus(tmp_path: Path) -> None:
    pytest.importorskip("deepspeed")
    code = "import deepspeed\n"
    code += "deepspeed.ops.__compatible_ops__['deepspeed_shm_comm'] = False\n"  # Compiling it takes minutes.
    code += "from transformers import TrainingArguments\n"
    code += "state = TrainingArguments('out', deepspeed={'zero_optimization': {'stage': 2}}).distributed_state\n"
    code += "assert (state.distributed_type, state.num_processes) == ('DEEPSPEED', 2), state"
    (tmp_path / "state.py").write_text(code, "utf-8")
    launch(tmp_path, "--", *TORCHRUN, "state.py")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--config", '{"perod": 8}', "--", "true"], "unknown option perod (did you mean period?)"),
        (["--config", '{"bits": 5}', "--", "true"], "bits must be 2, 3 or 4, got 5"),
        (["--config", '{"period": 8}', "--", "true"], 'add algorithm="cpd"'),
        (["--config", '{"algorithm": "pd", "topology": "rign"}', "true"], "topology must be a known name, got 'rign'"),
        (["--config", '{"algorithm": "cpd", "compressor": "sign:x=1"}', "--", "true"], "sign has no option 'x'"),
        (["--config", "1bit", "--", "true"], "the algorithms are allreduce, cpd, sparse, onebit"),
        (["--config", "missing.yaml", "true"], "missing.yaml"),
        (["--", "no-such-program", "--help"], "got 'no-such-program'"),
    ],
)
def test_mistakes_are_reported_before_anything_starts(words: list[str], message: str) -> None:
    with mock.patch.dict(os.environ), mock.patch.object(os, "execvp") as start:
        result = CliRunner().invoke(app, ["run", *words])
    assert result.exit_code == 2
    assert message in result.output
    start.assert_not_called()


@pytest.mark.parametrize(
    ("line", "script", "flags", "is_command"),
    [
        ("train.py --config own -m x", "train.py", "--config own -m x", False),
        ("--config onebit -- train.py -- x", "train.py", "-- x", False),
        ("missing.py", "missing.py", "", False),
        ("-m package.train --lr 1", "package.train", "--lr 1", False),
        ("-m -- sh", "sh", "", False),
        ("-- torchrun -m train", "torchrun", "-m train", True),
        ("sh -c true", "sh", "-c true", True),
        ("-- ./job.sh", "./job.sh", "", True),
    ],
)
def test_distinguishes_scripts_from_commands(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: str, script: str, flags: str, is_command: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    write_program(tmp_path, "train.py", "")
    write_program(tmp_path, "job.sh", "")
    given = read_arguments(line.split())
    assert (given.script, given.flags, given.is_command) == (script, flags.split(), is_command)


@pytest.mark.parametrize("backend", ["gloo", "nccl"])
def test_a_rank_without_the_launcher_is_named(
    backend: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    marker = tmp_path / "marker"
    marker.write_text("rank\n", "ascii")
    monkeypatch.setenv(MARKER, str(marker))
    forget_reports()
    with pytest.raises(Disagreement, match=r"ranks \[1\] do not\. Put `decent-opt run --` in front"):
        check_as_rank_0_of_2(dist.HashStore(), backend)
    assert ("still waiting for ranks [1], which are slow" in capsys.readouterr().err) == (backend == "nccl")
    supervisor.report_if_inactive(str(marker), ["torchrun"], 1)
    assert capsys.readouterr().err.startswith("decent-opt: the job failed because ranks [1] did not start")


def test_a_slow_rank_is_not_blamed(capsys: pytest.CaptureFixture[str]) -> None:
    store = mock.Mock(multi_get=lambda keys: [store.set.call_args.args[1].encode()] * len(keys))
    with mock.patch("decent_opt.launcher.process_group._missing_ranks", side_effect=[[1], []]):
        check_as_rank_0_of_2(store, "nccl")
    waiting, arrived = capsys.readouterr().err.splitlines()
    assert "in front of the command" not in waiting
    assert arrived == "decent-opt: all ranks have now started under decent-opt."


def test_a_rank_with_another_version_is_named() -> None:
    store = dist.HashStore()
    store.set("decent_opt/launcher/1", "a method with local steps of decent-opt 9.0")
    with pytest.raises(Disagreement, match=f"version of decent-opt, got {__version__} on rank 0 and 9.0 on rank 1"):
        check_as_rank_0_of_2(store, "gloo")


def test_a_rank_with_another_method_is_named() -> None:
    store = dist.HashStore()
    store.set("decent_opt/launcher/1", f"a method with local steps of decent-opt {__version__}")
    with pytest.raises(Disagreement, match="all-reduce on rank 0 and a method with local steps on rank 1"):
        check_as_rank_0_of_2(store, "gloo")
