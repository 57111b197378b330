"""Activate decent-opt in a process under `decent-opt run`, as soon as the program has imported torch.

Every Python that the command starts imports this file, including old ones and those without decent_opt. It therefore
uses only the syntax of Python 3.6, and imports nothing that the interpreter has not loaded already.
"""

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_MARKER = "PYTHON_DECENT_OPT_MARKER"  # See decent_opt/_marker.py.
_DISABLE = "PYTHON_DECENT_OPT_DISABLE"  # See decent_opt/config/switches.py.
_RANK_VARIABLES = ("LOCAL_RANK", "SLURM_STEP_NUM_TASKS", "OMPI_COMM_WORLD_RANK", "PMI_RANK", "HOROVOD_RANK")

# These programs import torch, but only start the processes that train.
_LAUNCHERS = (
    "accelerate",
    "accelerate-launch",
    "accelerate.commands.accelerate_cli",
    "accelerate.commands.launch",
    "deepspeed",
    "deepspeed.launcher.launch",
    "deepspeed.launcher.runner",
    "horovod.runner.launch",
    "horovodrun",
    "torch.distributed.launch",
    "torch.distributed.run",
    "torchrun",
)
# The packages that are patched or imported by the patches. None of them may be half imported at that moment.
_PACKAGES = ("accelerate", "decent_opt", "deepspeed", "horovod", "torch", "transformers")


class _Finder:
    """An import finder that calls `_activate` when the outermost import of `_PACKAGES` ends with torch loaded."""

    def __init__(self) -> None:
        self._is_busy = False

    def find_spec(self, name: str, path: "Any" = None, target: "Any" = None) -> "Any":
        if self._is_busy or name.partition(".")[0] not in _PACKAGES:
            return None
        import importlib.util

        spec = self._undisturbed(importlib.util.find_spec, name)
        if spec is not None and hasattr(spec.loader, "exec_module"):  # A zip importer lacks it before Python 3.10.
            spec.loader = _Loader(spec, self.load_and_activate)
        return spec

    def load_and_activate(self, loader: "Any", module: "Any") -> None:
        is_outermost = not self._is_busy
        self._undisturbed(loader.exec_module, module)
        if is_outermost and "torch" in sys.modules and self in sys.meta_path:
            sys.meta_path.remove(self)
            _activate()

    def _undisturbed(self, function: "Any", argument: "Any") -> "Any":
        was_busy = self._is_busy
        self._is_busy = True
        try:
            return function(argument)
        finally:
            self._is_busy = was_busy


class _AccelerateFinder:
    """An import finder that lets `accelerate launch` read our key in its config file.

    It replaces only the package's name for the loader. `accelerate config update` imports the original, and so cannot
    rewrite the user's file without the key.
    """

    def find_spec(self, name: str, path: "Any" = None, target: "Any" = None) -> "Any":
        if name != "accelerate.commands.config":
            return None
        import importlib.machinery

        spec: Any = importlib.machinery.PathFinder.find_spec(name, path)
        if spec is not None and hasattr(spec.loader, "exec_module"):
            spec.loader = _Loader(spec, self.load_and_patch)
        return spec

    def load_and_patch(self, loader: "Any", module: "Any") -> None:
        loader.exec_module(module)
        original = getattr(module, "load_config_from_file", None)
        if original is None:
            return

        def load_config_from_file(config_file: "Any") -> "Any":
            try:
                from decent_opt.launcher.accelerate_launch import load_for_launch
            except ImportError:
                return original(config_file)  # It rejects the key, which is therefore never ignored.
            return load_for_launch(config_file)

        module.load_config_from_file = load_config_from_file


class _Loader:
    """Wraps the loader of one spec until its module runs. The loader may serve other modules too, as in a zip file."""

    def __init__(self, spec: "Any", load: "Any") -> None:
        self._spec = spec
        self._loader = spec.loader
        self._load = load

    def __getattr__(self, name: str) -> "Any":
        return getattr(vars(self).get("_loader"), name)  # A copy has no attributes at first.

    def exec_module(self, module: "Any") -> None:
        # Packages find their resources by the type of their loader.
        self._spec.loader = self._loader
        module.__loader__ = self._loader
        self._load(self._loader, module)


def _activate() -> None:
    try:
        from decent_opt.launcher.activation import activate
    except ImportError as error:
        if _is_rank() or _is_ray("default_worker.py"):
            sys.stderr.write(f"decent-opt: not active in {sys.executable}, which cannot import it: {error}\n")
    else:
        activate()


def _is_rank() -> bool:
    return any(name in os.environ for name in _RANK_VARIABLES)


def _is_launcher() -> bool:
    return _program() in _LAUNCHERS


def _program() -> str:
    program = getattr(sys, "orig_argv", sys.argv)[-len(sys.argv)]  # The script's path, or the module's name.
    return os.path.basename(program)


def _is_ray(script: str) -> bool:
    return bool(sys.argv) and sys.argv[0].endswith("/ray/_private/workers/" + script)


def _stay_on_path() -> None:
    """Reach the worker that this process becomes, after Ray has applied a job's variables, which may set PYTHONPATH."""
    here = os.path.dirname(os.path.abspath(__file__))
    original = os.execvp

    def execvp(file: "Any", args: "Any") -> "Any":
        others = [entry for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep) if entry and entry != here]
        os.environ["PYTHONPATH"] = os.pathsep.join([here, *others])
        original(file, args)

    vars(os)["execvp"] = execvp


def _record_rank() -> None:
    try:
        marker = os.open(os.environ[_MARKER], os.O_WRONLY | os.O_APPEND)
        os.write(marker, b"rank\n")
        os.close(marker)
    except OSError:
        pass  # The launcher runs on another host.


def _clean_up_after_launcher() -> None:
    """Do now what the watcher does only after the command, when the job may have been torn down."""
    import runpy

    supervisor = os.path.join(os.path.dirname(os.path.dirname(os.path.abspath(__file__))), "supervisor.py")
    runpy.run_path(supervisor)["forget_in_deepspeed_env"]()


def _run_shadowed_sitecustomize() -> None:
    """Import the sitecustomize that Python would have imported without this one."""
    here = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != here]
    this = sys.modules.pop(__name__)
    try:
        __import__(__name__)
    except ImportError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, this)


if __name__ == "sitecustomize":
    if _MARKER in os.environ or _DISABLE in os.environ:  # Programs such as trl run Accelerate's launcher in-process.
        sys.meta_path.insert(0, _AccelerateFinder())
    if _MARKER in os.environ and hasattr(sys, "argv") and not _is_launcher():
        if _is_rank():
            _record_rank()
        if _is_ray("setup_worker.py"):
            _record_rank()  # A node may wait long for a job, and the launcher would say that it has reached nothing.
            _stay_on_path()
        sys.meta_path.insert(0, _Finder())
    elif _MARKER in os.environ and hasattr(sys, "orig_argv") and _program().startswith("accelerate"):
        import atexit

        atexit.register(_clean_up_after_launcher)
    _run_shadowed_sitecustomize()
