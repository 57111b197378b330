"""The launcher's sitecustomize, with stand-ins for torch and decent_opt so that each case takes milliseconds."""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from decent_opt._marker import MARKER
from decent_opt.launcher.environment import BOOTSTRAP

ACTIVATION = "decent_opt/launcher/activation.py"
STAND_INS = {
    "torch/__init__.py": "import torch.nn\nprint('torch')",
    "torch/nn.py": "",
    "torch/distributed/run.py": "print('agent')",
    "deepspeed/__init__.py": "import torch\nprint('deepspeed')",
    "horovod/__init__.py": "",
    "horovod/torch.py": "import torch\nprint('horovod')",
    "transformers/__init__.py": "print('transformers')",
    "transformers/trainer.py": "import torch\nprint('trainer')",
    "decent_opt/__init__.py": "import torch\nprint('decent_opt')",
    ACTIVATION: "def activate(): print('active')",
}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for name, text in STAND_INS.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text, "utf-8")
    (tmp_path / "marker").touch()
    return tmp_path


def python(folder: Path, *words: str, **variables: str) -> tuple[list[str], str]:
    """Run Python as the launcher's child, and return the words on stdout and the text on stderr."""
    env = {"PYTHONPATH": os.pathsep.join([BOOTSTRAP, str(folder)]), MARKER: str(folder / "marker"), **variables}
    done = subprocess.run([sys.executable, *words], env=env, cwd=folder, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout.split(), done.stderr


@pytest.mark.parametrize(
    ("code", "order"),
    [
        ("import json; print('end')", "end"),
        ("import importlib.util; importlib.util.find_spec('torch'); print('end')", "end"),
        ("print('start'); import torch; print('end')", "start torch decent_opt active end"),
        ("import deepspeed, transformers", "torch deepspeed decent_opt active transformers"),
        ("import transformers.trainer", "transformers torch trainer decent_opt active"),
        ("import horovod.torch", "torch horovod decent_opt active"),
        ("import decent_opt", "torch decent_opt active"),
    ],
)
def test_activates_once_when_torch_and_its_importers_are_complete(folder: Path, code: str, order: str) -> None:
    assert python(folder, "-c", code) == (order.split(), "")


def test_other_modules_of_a_zip_file_do_not_delay_activation(folder: Path) -> None:
    with zipfile.ZipFile(folder / "job.zip", "w") as archive:
        archive.writestr("accelerate.py", "")
        archive.writestr("train.py", "import torch\nprint('training')")
    code = "import sys; sys.path.insert(0, 'job.zip'); import accelerate, train; print(accelerate.__loader__)"
    assert python(folder, "-c", code)[0][:5] == ["torch", "decent_opt", "active", "training", "<zipimporter"]


def test_a_helper_process_imports_nothing_more(folder: Path) -> None:
    code = "import sys; print(*sys.modules)"
    assert set(python(folder, "-c", code)[0]) - set(python(folder, "-c", code, PYTHONPATH="")[0]) <= {"sitecustomize"}


def test_launchers_stay_unpatched(folder: Path) -> None:
    (folder / "torchrun").write_text("import torch", "utf-8")
    assert python(folder, "-u", "-m", "torch.distributed.run", "train.py")[0] == ["torch", "agent"]
    assert python(folder, "torchrun", "train.py", SLURM_STEP_NUM_TASKS="2")[0] == ["torch"]
    assert (folder / "marker").read_text("ascii") == ""


def test_an_existing_sitecustomize_still_runs(folder: Path) -> None:
    (folder / "sitecustomize.py").write_text("print('theirs')\nvalue = 7", "utf-8")
    printed, _ = python(folder, "-c", "import sitecustomize, torch; print(sitecustomize.value)")
    assert printed == ["theirs", "torch", "decent_opt", "active", "7"]


def test_a_python_without_decent_opt_runs_and_only_ranks_say_so(folder: Path) -> None:
    (folder / "decent_opt" / "__init__.py").write_text("raise ModuleNotFoundError('No module named x')", "utf-8")
    assert python(folder, "-c", "import torch") == (["torch"], "")
    printed, messages = python(folder, "-c", "import torch", LOCAL_RANK="0")
    assert printed == ["torch"]
    assert messages == f"decent-opt: not active in {sys.executable}, which cannot import it: No module named x\n"
    assert (folder / "marker").read_text("ascii") == "rank\n"


def test_a_rank_on_another_host_creates_no_marker(folder: Path) -> None:
    (folder / "marker").unlink()
    assert python(folder, "-c", "import torch", LOCAL_RANK="0") == (["torch", "decent_opt", "active"], "")
    assert not (folder / "marker").exists()
