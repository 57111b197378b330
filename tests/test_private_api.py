"""Every private name of another package that the source uses is declared, and a missing one is reported at start-up."""

from __future__ import annotations

import ast
import importlib
import inspect
import re
import runpy
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

import decent_opt
from decent_opt import ConfigError, _private_api
from decent_opt._private_api import TESTED, PrivateApi
from decent_opt.testing import RankPool
from tests.test_architecture import sources

APIS = {name: api for name, api in vars(_private_api).items() if isinstance(api, PrivateApi)}
EXEMPT = {
    # Python's own, all documented but the last, which is only an annotation.
    *("_asdict", "_current_frames", "_exit", "_fields", "_getframe", "_make", "_replace", "_SimpleCData"),
    # The code also works where these are absent.
    *("_fill_missing_grad_partitions", "_grad_scale_for_cpu_adam", "_zero_padding"),
    *("_foreach_supported_types", "_is_accelerate_prepared", "_load_pretrained_model", "_orig_mod"),
    *("_host_emptyCache", "_step_supports_amp_scaling"),
    # No integration uses these: `decent-opt plan` and a recipe read them as they build their model.
    *("_from_config", "_no_split_modules"),
}


def is_private(name: object) -> bool:
    return isinstance(name, str) and re.fullmatch(r"_[A-Za-z]\w*", name) is not None


def defined_names(tree: ast.Module) -> Iterator[str]:
    """Yield the globals of a module, and the members and instance attributes of its classes."""
    scopes = [tree, *(node for node in ast.walk(tree) if isinstance(node, ast.ClassDef))]
    for statement in (statement for scope in scopes for statement in scope.body):
        if isinstance(statement, (ast.FunctionDef, ast.ClassDef)):
            yield statement.name
        elif isinstance(statement, (ast.Assign, ast.AnnAssign)):
            yield from (n.id for n in ast.walk(statement) if isinstance(n, ast.Name) and isinstance(n.ctx, ast.Store))
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self":
            yield node.attr


def foreign_names(tree: ast.Module, ours: Counter[str]) -> Iterator[str]:
    """Yield the names that a module imports from other packages, or accesses without our package defining them."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (
                part for alias in node.names if "decent_opt" not in alias.name for part in alias.name.split(".")
            )
        elif isinstance(node, ast.ImportFrom) and not node.level and not str(node.module).startswith("decent_opt"):
            yield from (*str(node.module).split("."), *(alias.name for alias in node.names))
        elif isinstance(node, ast.Attribute):
            is_override = isinstance(node.value, ast.Call) and ast.unparse(node.value) == "super()"
            if ours[node.attr] <= is_override:  # An override is one definition of ours itself.
                yield node.attr
        elif (name := _name_in_string(node)) is not None and not ours[name]:
            yield name


def _name_in_string(node: ast.AST) -> str | None:
    """Return the "name" of `getattr(x, "name")`, `vars(x)["name"]` and the like, unless x is `self`."""
    if isinstance(node, ast.Call) and len(node.args) > 1 and isinstance(node.args[1], ast.Constant):
        is_access = re.search(r"(get|set|has|del)attr", ast.unparse(node.func)) and ast.unparse(node.args[0]) != "self"
        key = node.args[1]
    elif isinstance(node, ast.Subscript) and isinstance(node.slice, ast.Constant):
        is_access = re.fullmatch(r"vars\((?!self\)).*|(?!self\.__dict__).*\.__dict__", ast.unparse(node.value))
        key = node.slice
    else:
        return None
    return key.value if is_access else None


def private_names(texts: dict[str, str]) -> dict[str, str]:
    """Map each private name of another package to a module that uses it."""
    trees = {module: ast.parse(text) for module, text in texts.items()}
    ours = Counter(name for tree in trees.values() for name in defined_names(tree))
    return {name: module for module, tree in trees.items() for name in foreign_names(tree, ours) if is_private(name)}


def test_the_declarations_list_exactly_the_private_names_in_the_source() -> None:
    texts = {module: path.read_text("utf-8") for module, path in sources().items() if module != "_private_api"}
    declarations = str([api.needs for api in APIS.values()])
    declared = set(filter(is_private, re.findall(r"\w+", declarations)))
    undeclared = {name: module for name, module in private_names(texts).items() if name not in declared | EXEMPT}
    assert not undeclared, "use a public API, or declare these in decent_opt/_private_api.py"
    words = set(re.findall(r"\w+", "\n".join(texts.values())))
    assert declared - words <= {"_C", "_distributed_c10d"}, "these are declared but no longer used"


@pytest.mark.parametrize(
    "line",
    [
        "torch._new(x)",
        "model.reducer._new = 1",
        "from torch._new import x",
        "from torch import _new",
        "import torch._new",
        "getattr(x, '_new')",
        "vars(x)['_new'] = 1",
        "self.args.__dict__['_new'] = 1",
        "class Mine(Trainer):\n def _new(self): super()._new()",
    ],
)
def test_the_scan_finds_a_new_name(line: str) -> None:
    own = "class Own:\n def _method(self): self._field = other._field; other._method()"
    assert private_names({"new": line, "own": own}) == {"_new": "new"}


@pytest.mark.parametrize("name", APIS)
def test_the_installed_versions_have_all_declared_attributes(name: str) -> None:
    if importlib.util.find_spec(next(iter(APIS[name].needs)).partition(".")[0]) is None:
        pytest.skip("the package is not installed")
    APIS[name].check()


@pytest.mark.parametrize("file", ["constraints.txt", "constraints-oldest.txt"])
def test_the_pinned_versions_are_named_as_tested(file: str) -> None:
    pins = dict(re.findall(r"^([\w-]+)==(\S+)", (Path(__file__).parents[1] / file).read_text("utf-8"), re.MULTILINE))
    assert all(pins[package] in TESTED[package] for package in ("torch", "transformers", "accelerate", "deepspeed"))


def sentence(attribute: str) -> str:
    package = attribute.partition(".")[0]
    return (
        f"decent-opt needs {attribute}, which {package} {importlib.import_module(package).__version__} does not have; "
        f"install a version that it was tested with ({', '.join(TESTED[package])}) or upgrade decent-opt."
    )


def importing(module: str) -> Callable[[], object]:
    """Return a function that runs a module's code as its first import does, leaving `sys.modules` unchanged."""
    return lambda: runpy.run_path(str(sources()[module]))


def start_ddp() -> None:
    model = torch.nn.Linear(2, 2)
    decent_opt.decentralize(model, torch.optim.SGD(model.parameters(), lr=0.1)).close()


def start_launcher() -> None:
    from decent_opt.integrations._internal.autopatch import install

    with mock.patch.object(install, "watch_own_use", side_effect=AssertionError("the patches are being installed")):
        install._install.__wrapped__()


def start_deepspeed() -> None:
    from decent_opt.integrations.deepspeed import initialize

    initialize(model=torch.nn.Linear(2, 2), config={"decent_opt": {}})


def start_horovod() -> None:
    from decent_opt.integrations.horovod import quantize_gradients

    quantize_gradients(SimpleNamespace())


FSDP_IMPORT = importing("integrations._internal.fsdp.private_api")
REMOVED: list[tuple[str, str, Callable[[], object]]] = [
    ("torch.utils._pytree", "tree_map_only", importing("")),
    ("torch.distributed", "Reducer._rebuild_buckets", start_ddp),
    ("torch.distributed.fsdp._fully_shard._fsdp_state", "FSDPState._root_post_backward_final_callback", FSDP_IMPORT),
    ("torch.nn.parallel", "DistributedDataParallel._lazy_init", start_launcher),
    ("accelerate.accelerator", "Accelerator._prepare_fsdp2", importing("integrations.accelerate")),
    ("transformers.trainer", "Trainer._save_rng_state", importing("integrations.transformers")),
    ("deepspeed.runtime.engine", "DeepSpeedEngine._take_model_step", start_deepspeed),
    ("horovod.torch.optimizer", "_DistributedOptimizer._allreduce_grad_async", start_horovod),
]


@pytest.mark.parametrize(("module", "path", "start"), REMOVED, ids=[path for _, path, _ in REMOVED])
def test_a_removed_attribute_is_named_at_start_up(
    monkeypatch: pytest.MonkeyPatch, module: str, path: str, start: Callable[[], object]
) -> None:
    owner = pytest.importorskip(module)
    *classes, name = path.split(".")
    monkeypatch.delattr(getattr(owner, classes[0]) if classes else owner, name)
    with pytest.raises(ConfigError) as error:
        start()
    assert str(error.value) == sentence(f"{module}.{path}")


def test_a_removed_module_is_named_and_stops_only_its_integration(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torch.optim._muon", None)
    with pytest.raises(ConfigError) as error:
        FSDP_IMPORT()
    assert str(error.value) == sentence("torch.optim._muon._adjust_lr")
    start_ddp()


@pytest.mark.long
def test_the_trainer_under_the_launcher_loads_without_the_private_classes_of_fsdp() -> None:
    program = (
        "from decent_opt.integrations._internal.autopatch.install import switch_on; switch_on()\n"
        "import decent_opt.integrations.transformers, sys\n"
        "assert 'decent_opt.integrations._internal.fsdp.private_api' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program], check=True, timeout=100)


def start_with_renamed_attribute(rank: int) -> str:
    getsource = inspect.getsource
    with (
        mock.patch.object(inspect, "getsource", lambda module: getsource(module).replace("_comm_hooks", "_hooks")),
        mock.patch("decent_opt.communication.distributed.new_group", side_effect=AssertionError("waits for peers")),
        pytest.raises(ConfigError) as error,
    ):
        start_ddp()
    return str(error.value)


def test_a_renamed_instance_attribute_is_named_on_every_rank_before_any_wait(ranks: RankPool) -> None:
    expected = sentence("torch.nn.parallel.DistributedDataParallel._comm_hooks")
    assert ranks.run(start_with_renamed_attribute, 2) == [expected] * 2
