"""Compile the emulator's C++ parts on first use, cache them for all processes of a user, and load them."""

import ctypes
import hashlib
import importlib.util
import os
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Callable
from functools import cache
from importlib.machinery import PathFinder
from pathlib import Path
from types import ModuleType

TORCH_VERSION = "2.16"  # It implements internal interfaces, which change with every release.
_SOURCES = Path(__file__).parent / "src"
_HEADERS = Path(sysconfig.get_paths()["include"])
_TORCH = Path(PathFinder.find_spec("torch").origin).parent  # `replace_cuda_library` must precede torch's import.
_BUILD: dict[str, str] = {}
exec((_TORCH / "version.py").read_text("utf-8"), _BUILD)


def why_unavailable() -> str | None:
    """Return why the emulated GPU cannot work here, or None if it can."""
    if sys.platform != "linux":
        return "it needs Linux"
    if not _BUILD["cuda"] or not _BUILD["__version__"].startswith(f"{TORCH_VERSION}."):
        return f"it needs a CUDA build of torch {TORCH_VERSION}, not {_BUILD['__version__']}"
    if shutil.which("g++") is None or not (_HEADERS / "Python.h").exists():
        return "it needs g++ and Python.h (on Debian and Ubuntu, `apt install g++ python3-dev`)"
    return None


def replace_cuda_library() -> None:
    """Load a stub named libtorch_cuda.so, so that torch registers none of its CUDA kernels, hooks and backends."""
    ctypes.CDLL(_cached("libtorch_cuda", _compile_stub))


@cache
def native() -> ModuleType:
    """Return the compiled module, which registers the emulator's instead. torch must have been imported."""
    spec = importlib.util.spec_from_file_location("_emulated_gpu", _cached("emulated_gpu", _compile_module))
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _cached(name: str, compile_to: Callable[[Path], None]) -> Path:
    """Return a library's path. Of the processes that need it first, one compiles it while the others wait."""
    import fcntl  # Windows imports this file for `why_unavailable`.

    inputs = [_BUILD["__version__"], _BUILD["git_version"], sysconfig.get_config_var("SOABI")]
    inputs += [path.read_text("utf-8") for path in (Path(__file__), *sorted(_SOURCES.iterdir()))]
    folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "decent_opt"
    library = folder / f"{name}-{hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]}.so"
    if not library.exists():
        folder.mkdir(parents=True, exist_ok=True)
        with (folder / "emulated_gpu.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not library.exists():
                compile_to(library.with_suffix(".partial"))
                library.with_suffix(".partial").rename(library)
    return library


def _compile_module(output: Path) -> None:
    print("Compiling the emulated GPU, which takes about a minute.", file=sys.stderr)
    command = ["g++", "-O1", "-std=c++20", "-w", "-shared", "-fPIC", _SOURCES / "module.cpp", "-o", output]
    command += ["-DNDEBUG", "-DUSE_DISTRIBUTED"]  # as torch was compiled
    command += [f"-I{_TORCH}/include", f"-I{_TORCH}/include/torch/csrc/api/include", f"-I{_HEADERS}"]
    command += [f"-L{_TORCH}/lib", "-lc10", "-ltorch_cpu", "-ltorch_python"]  # torch has already loaded them.
    subprocess.run(command, check=True)


def _compile_stub(output: Path) -> None:
    """Define each symbol that torch's Python bindings take from the CUDA libraries, with the macros of `stub.h`."""
    defined = _symbols("libtorch_cuda.so", "--defined-only") | _symbols("libtorch_nvshmem.so", "--defined-only")
    needed = _symbols("libtorch_python.so", "--undefined-only") & defined
    lines = []
    for symbol in sorted(needed):
        if symbol.startswith("_ZTI"):
            lines.append(f"TYPE_INFO({symbol.removeprefix('_ZTI')})")
        elif symbol.startswith("_ZTV"):
            lines.append(f"VIRTUAL_TABLE({symbol})")
        elif any(name in symbol for name in ("get_gil_checker", "shmem_ops")):
            lines.append(f"ACCESSOR({symbol})")
        elif "NCCLOptionsC" in symbol:
            lines.append(f"CONSTRUCTOR({symbol})")
        else:
            lines.append(f"FUNCTION({symbol})")
    command = ["g++", "-shared", "-fPIC", "-Wl,-soname,libtorch_cuda.so", "-include", _SOURCES / "stub.h"]
    subprocess.run([*command, "-x", "c++", "-", "-o", output], input="\n".join(lines), text=True, check=True)


def _symbols(library: str, selection: str) -> set[str]:
    command = ["nm", "--dynamic", "--portability", selection, _TORCH / "lib" / library]
    return {line.split()[0] for line in subprocess.check_output(command, text=True).splitlines()}
