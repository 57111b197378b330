"""Compile the emulator's C++ part on first use, cache it for all processes of a user, and load it."""

from __future__ import annotations

import hashlib
import importlib.util
import os
import shutil
import subprocess
import sys
import sysconfig
from functools import cache
from pathlib import Path
from types import ModuleType

import torch

TORCH_VERSION = "2.13"  # It implements internal interfaces, which change with every release.
_SOURCES = Path(__file__).parent / "src"
_HEADERS = Path(sysconfig.get_paths()["include"])


def why_unavailable() -> str | None:
    """Return why the emulated GPU cannot work here, or None if it can."""
    if torch.version.cuda or torch.version.hip:
        return f"it needs a CPU build of torch, and {torch.__version__} is a GPU build"
    if not torch.__version__.startswith(f"{TORCH_VERSION}."):
        return f"it needs torch {TORCH_VERSION}, not {torch.__version__}"
    if sys.platform != "linux":
        return "it needs Linux"
    if shutil.which("g++") is None or not (_HEADERS / "Python.h").exists():
        return "it needs g++ and Python.h (on Debian and Ubuntu, `apt install g++ python3-dev`)"
    return None


@cache
def native() -> ModuleType:
    """Return the compiled module. Of the processes that need it first, one compiles it while the others wait."""
    import fcntl  # Windows imports this file for `why_unavailable`.

    torch_folder = Path(torch.__file__).parent
    command = ["g++", "-O1", "-std=c++20", "-w", "-shared", "-fPIC", str(_SOURCES / "module.cpp")]
    command += ["-DNDEBUG", "-DUSE_DISTRIBUTED"]  # as torch was compiled
    command += [f"-I{torch_folder}/include", f"-I{torch_folder}/include/torch/csrc/api/include", f"-I{_HEADERS}"]
    command += [f"-L{torch_folder}/lib", "-lc10", "-ltorch_cpu", "-ltorch_python"]  # torch has already loaded them.
    inputs = [torch.__version__, torch.version.git_version, sysconfig.get_config_var("SOABI")]
    inputs += [path.read_text("utf-8") for path in (Path(__file__), *sorted(_SOURCES.iterdir()))]
    folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "decent_opt"
    library = folder / f"emulated_gpu-{hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]}.so"
    if not library.exists():
        folder.mkdir(parents=True, exist_ok=True)
        with (folder / "emulated_gpu.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not library.exists():
                print("Compiling the emulated GPU, which takes about a minute.", file=sys.stderr)
                subprocess.run([*command, "-o", library.with_suffix(".partial")], check=True)
                library.with_suffix(".partial").rename(library)
    spec = importlib.util.spec_from_file_location("_emulated_gpu", library)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
