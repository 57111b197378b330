"""Inspect the code that has called a patch: whose it is, and whether it needs a variable or only tests for it."""

from __future__ import annotations

import ast
import linecache
import re
import sys
import traceback
from collections.abc import Iterator
from functools import cache
from types import FrameType

_INTEGRATIONS = ("accelerate", "decent_opt")

# These implement `in`, `get`, `getenv`, `setdefault`, `pop` and `expandvars` by catching the KeyError of a subscript.
_ACCESSORS = frozenset({"collections.abc", "os", "posixpath"})
_GENERAL = frozenset({"Exception", "BaseException"})


def calling_integration() -> str | None:
    """Return "accelerate" (which includes the Trainer) or "decent_opt" if that package has called the calling function.

    Only the direct caller counts, because Accelerate's launchers may be further up the stack of any script.
    """
    module: str = sys._getframe(2).f_globals.get("__name__", "")
    package = module.partition(".")[0]
    return package if package in _INTEGRATIONS and not module.startswith("decent_opt.recipes") else None


def asking_module(frame: FrameType) -> str:
    """Return the name of the module on whose behalf a frame subscripts `os.environ`."""
    modules = (_module_of(caller) for caller, _ in traceback.walk_stack(frame))
    return next((module for module in modules if module not in _ACCESSORS), "")


def handles_absence(frame: FrameType, may_start_ranks: bool) -> bool:
    """Return whether the program can continue without the variable for which a frame subscripts `os.environ`.

    Args:
        may_start_ranks: Whether a general handler in a caller may be a branch that starts ranks. It usually just
            reports the errors of a whole program.
    """
    callers = [(caller, line) for caller, line in traceback.walk_stack(frame) if _module_of(caller) not in _ACCESSORS]
    for depth, (caller, line) in enumerate(callers):
        source = _source_of(caller.f_code.co_filename)
        if depth == 0 and caller is not frame and not _converts_at_once(source, line, frame.f_locals.get("key")):
            return True
        relevant = {"KeyError", "LookupError"} if callers[0][0] is frame else {"TypeError"}
        if depth <= may_start_ranks:
            relevant |= _GENERAL
        if relevant & _handled_at(source, line):
            return True
    return False


@cache
def _converts_at_once(source: str, line: int, name: object) -> bool:
    """Return whether each lookup of a variable on a line is `int(os.getenv(name))`, which fails without it."""
    nodes = [node for node in ast.walk(_parsed(source)) if isinstance(node, ast.Call | ast.Compare)]
    nodes = [node for node in nodes if node.lineno <= line <= (node.end_lineno or 0)]
    calls = [node for node in nodes if isinstance(node, ast.Call)]
    converted = [call.args[0] for call in calls if call.args and ast.unparse(call.func) == "int"]
    lookups = [node for node in nodes if _may_look_up(node, name)]
    return bool(lookups) and all(node in converted and _has_no_default(node) for node in lookups)


def _may_look_up(node: ast.Call | ast.Compare, name: object) -> bool:
    if isinstance(node, ast.Compare):
        keys = [node.left] if isinstance(node.ops[0], ast.In | ast.NotIn) else []
    else:
        is_accessor = ast.unparse(node.func).rpartition(".")[2] in ("get", "getenv", "pop", "setdefault")
        keys = _arguments_of(node)[:1] if is_accessor else []
    return any(key.value == name if isinstance(key, ast.Constant) else not isinstance(key, ast.Call) for key in keys)


def _has_no_default(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and all(ast.unparse(default) == "None" for default in _arguments_of(node)[1:])


def _arguments_of(call: ast.Call) -> list[ast.expr]:
    return [*call.args, *(keyword.value for keyword in call.keywords)]


def _parsed(source: str) -> ast.Module:
    try:
        return ast.parse(source)
    except SyntaxError:  # The file has been edited since the job started.
        return ast.parse("")


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _source_of(file: str) -> str:
    if file == "<string>" and sys.argv[:1] == ["-c"] and "-c" in sys.orig_argv:
        return sys.orig_argv[sys.orig_argv.index("-c") + 1]
    return "".join(linecache.getlines(file))


@cache
def _handled_at(source: str, line: int) -> frozenset[str]:
    """Return the names of the exceptions from which a line of source code recovers."""
    names: set[str] = set()
    for node in ast.walk(_parsed(source)):
        if isinstance(node, ast.Try | ast.With) and node.body[0].lineno <= line <= (node.body[-1].end_lineno or 0):
            names.update(_handled_by(node))
    return frozenset(names)


def _handled_by(block: ast.Try | ast.With) -> Iterator[str]:
    if isinstance(block, ast.With):
        for item in block.items:
            if "suppress(" in ast.unparse(item):
                yield from _names_in(item)
        return
    for handler in block.handlers:
        last = handler.body[-1]
        if re.fullmatch(r"(sys\.)?exit\((f?['\"].*|-?[1-9]\d*)\)", ast.unparse(last)):  # It ends with an error.
            continue
        # A branch that has started the ranks itself may end with SystemExit. Any other `raise` reports the error.
        if not isinstance(last, ast.Raise) or "SystemExit" in _names_in(last):
            yield from _GENERAL if handler.type is None else _names_in(handler.type)


def _names_in(tree: ast.AST) -> set[str]:
    return {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}
