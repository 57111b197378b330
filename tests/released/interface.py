"""What programs and copied recipes of users call, one name a line, as Python says how it is called:

    decent_opt.checkpoint:load(folder, *, model=0, optimizer=0, hook=0, process_group=0)
    decent_opt:Decentralized.decent_step
    $ decent-opt doctor --gloo

A default is written as 0, whatever it is. To write FOLDER/interface.txt for a release:

    python -m tests.released.interface tests/released/FOLDER

It lists the public API without the lines of the other lists. A class's new members are included only if members.toml
calls them public. The lists up to version 0.4.0 also have names of internal modules, and all members.
"""

from __future__ import annotations

import ast
import inspect
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from importlib import import_module
from importlib.util import find_spec
from inspect import Parameter, Signature
from pathlib import Path
from pkgutil import resolve_name
from types import FunctionType, ModuleType
from typing import Any
from unittest import mock

import tomllib

ROOT = Path(__file__).resolve().parents[2]
LISTS = sorted(ROOT.glob("tests/released/*/interface.txt"))
MEMBERS = tomllib.loads(Path(__file__).with_name("members.toml").read_text("utf-8"))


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


def public_modules() -> list[str]:
    """Return the modules that define `__all__`, except private ones and the command line, as docs/site.py does."""
    names = {"decent_opt.recipes.api"}
    for folder, package in (("decent_opt", "decent_opt"), ("integrations", "decent_opt.integrations")):
        for file in (ROOT / folder).rglob("*.py"):
            if "\n__all__" in file.read_text("utf-8"):
                parts = file.relative_to(ROOT / folder).with_suffix("").parts
                names.add(".".join([package, *parts]).removesuffix(".__init__"))
    return sorted(name for name in names if "._" not in name and name != "decent_opt.cli")


def imported_by(script: Path) -> Iterator[str]:
    """Yield what a script imports from decent_opt, as "module:name"."""
    for node in ast.walk(ast.parse(script.read_text("utf-8"))):
        if isinstance(node, ast.ImportFrom) and str(node.module).startswith("decent_opt"):
            yield from (f"{node.module}:{alias.name}" for alias in node.names)


def interface() -> Iterator[str]:
    """Yield the lines of all exported names and their members."""
    seen: set[int] = set()
    for module in public_modules():
        for name in public_names(import_module(module)):
            yield from lines_of(f"{module}:{name}", resolve_name(f"{module}:{name}"), seen)


def new_members() -> set[str]:
    """Return the members of exported classes that no release has pinned, under any of the class's paths."""
    pinned = {line for file in LISTS for line in file.read_text("utf-8").splitlines()}
    known = {(owner, name) for _, owner, name in members_in(pinned)}
    members = members_in(interface())
    return {path for path, owner, name in members if all((base, name) not in known for base in owner.__mro__)}


def members_in(lines: Iterable[str]) -> Iterator[tuple[str, type, str]]:
    """Yield the path, the class and the name for each line that is a member."""
    for line in lines:
        path = line.partition("(")[0]
        owner, _, name = path.rpartition(".")
        if ":" in owner:
            yield path, resolve_name(owner), name


def public_names(module: ModuleType) -> list[str]:
    """Return the names that a module exports, base classes first."""
    return sorted(module.__all__, key=lambda name: (len(getattr(getattr(module, name), "__mro__", ())), name))


def lines_of(path: str, thing: Any, seen: set[int]) -> Iterator[str]:
    """A name with its arguments, and the members of a class; in short where these were listed before."""
    if id(thing) in seen or not (inspect.isclass(thing) or inspect.isroutine(thing)):
        yield path
        return
    seen.add(id(thing))
    yield path + arguments_of(thing)
    for name in members_of(thing, seen) if inspect.isclass(thing) else ():
        member = inspect.getattr_static(thing, name, None)
        is_called = isinstance(member, (FunctionType, classmethod, staticmethod))
        yield f"{path}.{name}{arguments_of(getattr(thing, name)) if is_called else ''}"


def members_of(kind: type, seen: set[int]) -> list[str]:
    """Return its methods, properties and annotated attributes, without those of base classes in `seen`."""
    ours = [base for base in kind.__mro__ if base.__module__.startswith("decent_opt")]
    new = [base for base in ours if base is kind or id(base) not in seen]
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


def write(folder: Path) -> None:
    """Write the lines that no other release has to the folder's interface.txt."""
    pinned = {line for file in LISTS if file.parent != folder for line in file.read_text("utf-8").splitlines()}
    with horovod():
        internal = new_members() - set(MEMBERS["public"])
        lines = [line for line in interface() if line.partition("(")[0] not in internal]
    added = [f"{line}\n" for line in (*lines, *commands()) if line not in pinned]
    (folder / "interface.txt").write_text("".join(added), "utf-8")


if __name__ == "__main__":
    write(Path(sys.argv[1]).resolve())
