"""What programs and copied recipes of users call, one name a line, as Python says how it is called:

    decent_opt.checkpoint:load(folder, *, model=0, optimizer=0, hook=0, process_group=0)
    decent_opt:Decentralized.decent_step
    $ decent-opt doctor --gloo

A default is written as 0, whatever it is. To write the lines of COMMIT:

    git worktree add ../then COMMIT
    PYTHONPATH=../then:. python tests/released/interface.py tests/released/format_1/interface.txt

The list of a later commit keeps only the lines that the earlier lists lack.
"""

from __future__ import annotations

import inspect
import pkgutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from importlib.util import find_spec
from inspect import Parameter, Signature
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any
from unittest import mock

import decent_opt

# Of these every argument and every member counts; of all other modules only that they have their names.
DOCUMENTED = {"", *(f".{name}" for name in (
    "checkpoint", "communication", "compression", "config", "errors", "monitoring", "optim", "simulation",
    "sparsification", "testing", "theory", "topology", "integrations.accelerate", "integrations.ddp",
    "integrations.ddp_blocks", "integrations.ddp_compressed", "integrations.ddp_quantized", "integrations.deepspeed",
    "integrations.fsdp", "integrations.fsdp_blocks", "integrations.horovod", "integrations.transformers",
))}  # fmt: skip


@contextmanager
def horovod() -> Iterator[None]:
    """Modules that need Horovod can be imported inside the block, also where it is not built."""
    if find_spec("horovod"):
        yield
        return
    sys.modules.update({name: mock.MagicMock() for name in ("horovod", "horovod.torch")})
    try:
        yield
    finally:  # what was made of the mock goes with it
        for name in [name for name in sys.modules if "horovod" in name]:
            del sys.modules[name]


def interface() -> Iterator[str]:
    """Every line, of the decent_opt that is imported."""
    told: set[int] = set()
    with horovod():
        found = pkgutil.walk_packages(decent_opt.__path__, "decent_opt.")
        names = ["decent_opt", *sorted(module.name for module in found)]
        modules = {name: import_module(name) for name in names if "._" not in name}
        for name, module in modules.items():
            documented = name.removeprefix("decent_opt") in DOCUMENTED or name.startswith("decent_opt.recipes.")
            # Functions of the command line are called by its lines.
            for own in public_names(module) if name != "decent_opt.cli" else ["app"]:
                yield from lines_of(f"{name}:{own}", getattr(module, own), told if documented else None)
    yield from commands()


def public_names(module: ModuleType) -> list[str]:
    """What it exports, or else what it defines itself; base classes first."""
    found = {name: value for name, value in vars(module).items() if not name.startswith("_")}
    names = getattr(module, "__all__", None) or [
        name for name, value in found.items() if getattr(value, "__module__", "") == module.__name__
    ]
    return sorted(names, key=lambda name: (len(getattr(getattr(module, name), "__mro__", ())), name))


def lines_of(path: str, thing: Any, told: set[int] | None) -> Iterator[str]:
    """A name with its arguments, and the members of a class; in short where these were told before, or do not count."""
    if told is None or id(thing) in told or not (inspect.isclass(thing) or inspect.isroutine(thing)):
        yield path
        return
    told.add(id(thing))
    yield path + arguments_of(thing)
    for name in members_of(thing, told) if inspect.isclass(thing) else ():
        member = inspect.getattr_static(thing, name, None)
        is_called = isinstance(member, (FunctionType, classmethod, staticmethod))
        yield f"{path}.{name}{arguments_of(getattr(thing, name)) if is_called else ''}"


def members_of(kind: type, told: set[int]) -> list[str]:
    """Its methods, properties and annotated attributes, but for what it has from a base class that was told before."""
    ours = [base for base in kind.__mro__ if base.__module__.startswith("decent_opt")]
    new = [base for base in ours if base is kind or id(base) not in told]
    return sorted({name for base in new for name in (*vars(base), *annotations_of(base)) if not name.startswith("_")})


def annotations_of(kind: type) -> dict[str, Any]:
    return vars(kind).get("__annotations__", {})


def arguments_of(thing: Any) -> str:
    """Such as "(folder, *, model=0)"; nothing where Python cannot tell, or most are the fields of transformers."""
    if inspect.isclass(thing) and any(base.__module__.startswith("transformers") for base in thing.__mro__):
        return ""
    try:
        signature = inspect.signature(thing)
    except (TypeError, ValueError):
        return ""
    plain = [
        parameter.replace(annotation=Parameter.empty, default=0 if has_default(parameter) else Parameter.empty)
        for parameter in signature.parameters.values()
    ]
    return str(Signature(plain))


def has_default(parameter: Parameter) -> bool:
    return parameter.default is not Parameter.empty


def commands() -> Iterator[str]:
    """Every command line of `decent-opt`, with all its options."""
    import typer.main

    from decent_opt.cli import app

    def walk(command: Any, line: str) -> Iterator[str]:
        options = [option for p in command.params for option in (*p.opts, *p.secondary_opts) if option.startswith("-")]
        yield " ".join([line, *sorted(options)])
        for name, below in sorted(getattr(command, "commands", {}).items()):
            yield from walk(below, f"{line} {name}")

    yield from walk(typer.main.get_command(app), "$ decent-opt")


if __name__ == "__main__":
    Path(sys.argv[1]).write_text("\n".join(interface()) + "\n", "utf-8")
