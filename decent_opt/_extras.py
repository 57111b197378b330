"""Add the install command to the import error when a module of decent_opt needs a missing optional dependency."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

_EXTRAS = {
    "accelerate": "accelerate",
    "datasets": "recipes",
    "deepspeed": "deepspeed",
    "matplotlib": "recipes",
    "openpyxl": "recipes",
    "peft": "recipes",
    "PIL": "recipes",
    "prometheus_client": "monitoring",
    "safetensors": "recipes",
    "sklearn": "recipes",
    "tensorboard": "monitoring",
    "tokenizers": "recipes",
    "tqdm": "recipes",
    "transformers": "transformers",
    "trl": "recipes",
}


class _Missing(MetaPathFinder):
    """The last finder in `sys.meta_path`, which is consulted only for modules that are not installed."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        who = _importer() if name in _EXTRAS else ""
        if who.startswith("decent_opt."):
            extra = "recipes" if who.startswith("decent_opt.recipes") else _EXTRAS[name]
            raise ModuleNotFoundError(f"{who} needs {name}; run `pip install 'decent-opt[{extra}]'`", name=name)
        return None


def _importer() -> str:
    """Return the name of the importing module, or "" if the caller only checks whether a module exists."""
    frame = sys._getframe(2)
    while frame.f_back and frame.f_globals.get("__name__", "").startswith(("importlib", "decent_opt._patching")):
        if frame.f_globals["__name__"] == "importlib.util":
            return ""
        frame = frame.f_back
    return str(frame.f_globals.get("__name__", ""))


def name_missing_extras() -> None:
    """Install the import hook. The package calls this once, on import."""
    sys.meta_path.append(_Missing())
