"""Compile the C kernels with the local compiler, cache the library for all processes of a user, and load it.

The name of the cached file includes a hash of the sources, options and platform, because different machines may share a
home folder. Many ranks may start at once, so each compiles to a temporary file and renames it. The name ends with a
digest of the file, because loading a truncated library kills the process with SIGBUS.
"""

from __future__ import annotations

import ctypes
import hashlib
import logging
import os
import platform
import shutil
import subprocess
import tempfile
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

import torch

logger = logging.getLogger(__name__)

SOURCE, SIGNS, MIX, HADAMARD = map(Path(__file__).with_name, ("kernels.c", "signs.c", "mix.c", "hadamard.c"))
LOSSLESS, PUBLIC_COPY, PASSES = map(Path(__file__).with_name, ("lossless.c", "public_copy.c", "passes.c"))
HEADER, SIGNS_HEADER = map(Path(__file__).with_name, ("lanes.h", "signs.h"))
SWITCH = "DECENT_OPT_NATIVE"  # set to 0 to disable the kernels
# Sums must be bit-identical to torch's, so multiply-adds are fused and additions are not reordered.
OPTIONS = ("-O3", "-ffp-contract=fast", "-fno-math-errno", "-fopenmp-simd", "-shared", "-fPIC")
# Avoid -march=native, so that a cached library runs on every CPU that has these instructions.
INSTRUCTIONS = {"AVX2": ("-mavx2", "-mfma"), "AVX512": ("-mavx2", "-mfma")}


class Unavailable(Exception):
    """Raised when the C kernels cannot be used. The message is a phrase that gives the reason."""


@lru_cache(maxsize=1)
def library() -> ctypes.CDLL | None:
    """Return the compiled kernels, or None if they are unavailable. The reason is logged once."""
    try:
        return load()
    except Unavailable as reason:
        logger.info("Falling back to torch operations, which take more CPU time than the C kernels: %s", reason)
        return None


def load() -> ctypes.CDLL:
    """Load the kernels, compiling them first if they are not cached.

    Raises:
        Unavailable: If the kernels are disabled, or this machine cannot compile or load them.
    """
    if os.environ.get(SWITCH) == "0":
        raise Unavailable(f"{SWITCH}=0")
    options = [*OPTIONS, *_instructions()]
    try:
        made_from = [file.read_bytes() for file in (*_sources(), HEADER, SIGNS_HEADER)]
        made_from += [text.encode() for text in (*options, platform.platform())]
        name = f"kernels-{hashlib.sha256(b'|'.join(made_from)).hexdigest()[:16]}"
        with suppress(OSError, RuntimeError):  # RuntimeError: there is no home folder
            if (cached := _intact_library(cache_folder(), name)) is not None:
                return ctypes.CDLL(str(cached))
        with suppress(OSError, RuntimeError, Unavailable):  # a folder that is full or read-only, also for the compiler
            cache_folder().mkdir(parents=True, exist_ok=True)
            return _make(options, cache_folder(), name)
        return _make(options, Path(tempfile.gettempdir()))
    except OSError as error:
        raise Unavailable(f"the kernels cannot be compiled or loaded: {error}") from error


def cache_folder() -> Path:
    """Return the folder in which this user's compiled kernels, tokenizers and token ids are cached."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "decent_opt"


def _sources() -> tuple[Path, ...]:
    return SOURCE, SIGNS, MIX, HADAMARD, LOSSLESS, PUBLIC_COPY, PASSES


def _intact_library(folder: Path, name: str) -> Path | None:
    """Return a cached library whose contents match its file name, if there is one."""
    for file in folder.glob(f"{name}-*.so"):
        if file.name == _file_name(name, file):
            return file
        logger.warning("The cached library %s is damaged and is compiled again.", file)
        file.unlink(missing_ok=True)
    return None


def _file_name(name: str, library: Path) -> str:
    return f"{name}-{hashlib.sha256(library.read_bytes()).hexdigest()[:16]}.so"


def _instructions() -> tuple[str, ...]:
    machine, capability = platform.machine(), torch.backends.cpu.get_cpu_capability()
    if machine in ("aarch64", "arm64"):
        return ()
    if capability not in INSTRUCTIONS:
        raise Unavailable(f"the kernels do not support this CPU ({machine}, {capability})")
    return INSTRUCTIONS[capability]


def _make(options: list[str], folder: Path, name: str | None = None) -> ctypes.CDLL:
    """Compile the kernels in `folder` and load them. Keep the file under `name` if given, and delete it otherwise."""
    command = os.environ.get("CC", "").split() or ["cc"]
    if shutil.which(command[0]) is None:
        raise Unavailable(f"no C compiler ({command[0]}) was found")
    with tempfile.TemporaryDirectory(dir=folder) as own:
        made = Path(own) / "kernels.so"
        command += [*options, "-o", str(made), *map(str, _sources()), "-lm"]
        try:
            # All ranks of a host may compile at once, on few cores.
            done = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=180, check=False)
        except subprocess.TimeoutExpired as error:
            raise Unavailable(f"{command[0]} took more than three minutes") from error
        if done.returncode:
            raise Unavailable(f"{command[0]} failed: {done.stderr.strip()[-300:]}")
        loaded = ctypes.CDLL(str(made))
        if name is not None:
            os.replace(made, folder / _file_name(name, made))
        return loaded
