"""Install the emulated GPU right after `import torch`, before any other package can ask for a device."""

from __future__ import annotations

import atexit
import os
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType

# The modules of decent-opt that `kernels.py` patches, with the name of each patch.
KERNEL_PATCHES = {
    "decent_opt.cli.doctor.kernel_checks": "patch_doctor",
    "decent_opt.compression.public_copy": "patch_public_copy",
    "decent_opt.native.gpu": "patch_usable",
    "decent_opt.native.hadamard_gpu": "patch_hadamard",
    "decent_opt.native.lossless_gpu": "patch_lossless",
    "decent_opt.native.passes_gpu": "patch_passes",
}
_is_active = False


def is_active() -> bool:
    """Return whether this process has the emulated GPU. It must have imported torch."""
    return _is_active


def activate_with_torch() -> None:
    if os.environ.get("CUDA_VISIBLE_DEVICES") not in ("", "-1"):
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _Finder("torch", _install, _replace_cuda_library))
        # One of these can be the first to import torch. It is then still incomplete while `_install` runs.
        for name in KERNEL_PATCHES:
            after_import(name, _patch_kernels)
        after_import("decent_opt.launcher.fast_network", _fix_bandwidth)


def after_import(name: str, change: Callable[[ModuleType], None]) -> None:
    """Call `change(module)` when a module has been imported, before the import hooks of decent-opt see it."""
    if name in sys.modules:
        change(sys.modules[name])
    else:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _Finder(name, change))


class _Finder:
    def __init__(
        self, name: str, change: Callable[[ModuleType], None], prepare: Callable[[], None] = lambda: None
    ) -> None:
        self._name = name
        self._prepare = prepare
        self._change = change

    def find_spec(self, name: str, path: list[str] | None = None, target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name == self._name else None
        if spec is not None:
            load = spec.loader.exec_module  # A file's loader serves only that module, so it can be changed.

            def load_and_change(module: ModuleType) -> None:
                self._prepare()
                load(module)
                self._change(module)

            spec.loader.exec_module = load_and_change
        return spec


def _replace_cuda_library() -> None:
    from emulated_gpu import build

    if not build.why_unavailable():
        build.replace_cuda_library()
        # torch's import would wrap some of the CUDA kernels that are now missing.
        after_import("torch._native.registry", lambda module: setattr(module, "_register_all_overrides", lambda: None))


def _install(torch: ModuleType) -> None:
    global _is_active
    from emulated_gpu import build

    if reason := build.why_unavailable():
        print(f"The emulated GPU is not active, because {reason}.", file=sys.stderr)
        return
    from emulated_gpu import cuda, kernels, nccl, pinned_memory

    os.environ.setdefault("TRITON_INTERPRET", "1")
    os.environ.setdefault("TORCHDYNAMO_DISABLE", "1")  # It would generate CUDA code.
    os.environ.setdefault("DS_ACCELERATOR", "cuda")  # DeepSpeed would ask NVIDIA's driver.
    os.environ.setdefault("USE_HUB_KERNELS", "0")  # transformers would download compiled CUDA kernels.
    build.native().install()
    for part in (cuda, nccl, pinned_memory, kernels):
        part.install()
    atexit.register(_fail_after_findings, build.native())
    _is_active = True


def _patch_kernels(module: ModuleType) -> None:
    if _is_active:
        from emulated_gpu import kernels

        getattr(kernels, KERNEL_PATCHES[module.__name__])(module)


def _fix_bandwidth(fast_network: ModuleType) -> None:
    """Run the launcher's bandwidth test, but give it the result 1 Gbit/s.

    Loopback can exceed 5 Gbit/s, so the machine's load would decide whether the default method takes plain steps.
    """
    if _is_active:
        measure = fast_network.measure_bits_per_gpu
        fast_network.measure_bits_per_gpu = lambda *args: None if measure(*args) is None else 1e9


def _fail_after_findings(native: ModuleType) -> None:
    if count := native.printed_findings():
        print(f"emulated GPU: this process fails because of the {count} findings above.", file=sys.stderr, flush=True)
        sys.stdout.flush()
        os._exit(1)  # An exit handler cannot set the status otherwise.
