"""Every private name of another package that the source uses is declared, and a missing one is reported at start-up."""

from __future__ import annotations

import ast
import importlib
import re
import runpy
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import decent_opt
from decent_opt import ConfigError, _private_api
from decent_opt._private_api import HOROVOD_OPTIMIZER, TESTED, PrivateApi
from decent_opt.integrations._internal.fsdp.groups import fsdp_groups, fsdp_parameters
from decent_opt.integrations.fsdp import quantize_all_reduce
from decent_opt.testing import RankPool
from tests.helpers.megatron_import import import_megatron
from tests.helpers.sources import sources
from tests.helpers.torch_features import HAS_MUON, muon_or_sgd

APIS = {name: api for name, api in vars(_private_api).items() if isinstance(api, PrivateApi)}
EXEMPT = {
    # Python's own, all documented but the last, which is only an annotation.
    *("_asdict", "_current_frames", "_exit", "_fields", "_getframe", "_make", "_replace", "_SimpleCData"),
    # The code also works where these are absent.
    *("_fill_missing_grad_partitions", "_grad_scale_for_cpu_adam", "_zero_padding"),
    *("_get_compact_grad_partition_slice", "_gradient_averaging_world_size", "_offload_partition_only_param_ids"),
    *("_can_copy_back_from_cpu_adam", "_opt_called", "_reset_iter_state", "_saved_grad_shard"),
    *("_foreach_supported_types", "_is_accelerate_prepared", "_load_pretrained_model", "_orig_mod"),
    *("_host_emptyCache", "_post_init_method", "_profiler_enabled", "_step_supports_amp_scaling"),
    *("_fingerprint", "_get_cache_file_path", "_precompute_ref_logps"),
    # No integration uses these: `decent-opt plan` and a recipe read them as they build their model.
    *("_compatible_flash_implementations", "_from_config", "_no_split_modules"),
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
    declarations = str([HOROVOD_OPTIMIZER, *(api.needs for api in APIS.values())])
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
    if name == "ZERO3_MUON" and importlib.import_module("deepspeed").__version__.startswith(("0.18.", "0.19.")):
        pytest.skip("needs a newer DeepSpeed")
    if name == "FSDP_MUON" and not HAS_MUON:
        pytest.skip("torch 2.8 has no Muon")
    if name == "MEGATRON":
        import_megatron()
    APIS[name].check()


@pytest.mark.parametrize("file", ["constraints.txt", "constraints-oldest.txt"])
def test_the_pinned_versions_are_named_as_tested(file: str) -> None:
    pins = dict(re.findall(r"^([\w-]+)==(\S+)", (Path(__file__).parents[1] / file).read_text("utf-8"), re.MULTILINE))
    assert all(pins[package] in TESTED[package] for package in ("torch", "transformers", "accelerate", "deepspeed"))


def test_no_check_reads_source_text() -> None:
    assert not [module for module, path in sources().items() if "getsource" in path.read_text("utf-8")]


class Evolving:
    """Stands for a class of another package, whose attributes are stored in different ways over its releases."""

    def __init__(self) -> None:
        self._stored = 1

    @property
    def _computed(self) -> int:
        raise AssertionError("the check has called a property")


def test_an_instance_attribute_may_be_a_property() -> None:
    def needing(path: str) -> PrivateApi:
        return PrivateApi("a test", {"torch": (path,)})

    with mock.patch.object(torch, "Evolving", Evolving, create=True):
        needing("Evolving()._stored").check(Evolving())
        needing("Evolving()._computed").check(Evolving(), "an object of another class")
        needing("Evolving()._renamed or Evolving()._stored").check(Evolving())
        assert needing("Evolving()._stored").is_available(Evolving())
        assert not needing("Evolving()._renamed").is_available(Evolving())
        with pytest.raises(ConfigError, match=r"torch\.Evolving\._renamed for a test"):
            needing("Evolving()._renamed").check(Evolving())


def sentence(attribute: str, api: PrivateApi) -> str:
    package = attribute.partition(".")[0]
    installed = importlib.import_module(package).__version__
    return (
        f"decent-opt needs {attribute} for {api.feature}, which {package} {installed} does not have; "
        f"install a version that it was tested with ({', '.join(TESTED[package])}) or upgrade decent-opt."
    )


def importing(module: str) -> Callable[[], object]:
    """Return a function that runs a module's code as its first import does, leaving `sys.modules` unchanged."""
    return lambda: runpy.run_path(str(sources()[module]))


def train_one_step(**options: object) -> None:
    model = torch.nn.Linear(2, 2)
    optimizer = decent_opt.decentralize(model, torch.optim.SGD(model.parameters(), lr=0.1), **options)
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    optimizer.close()


def start_blocks() -> None:
    decent_opt.IASGD(torch.nn.Linear(2, 2).parameters(), mu=1.0)


def start_deepspeed() -> None:
    from decent_opt.integrations.deepspeed import initialize

    initialize(model=torch.nn.Linear(2, 2), config={"decent_opt": {}})


def start_horovod() -> None:
    from decent_opt.integrations.horovod import quantize_gradients

    quantize_gradients(SimpleNamespace())


def start_muon() -> None:
    from decent_opt.integrations._internal.fsdp.muon import orthogonalize_whole

    orthogonalize_whole(muon_or_sgd([torch.ones(2, 2, requires_grad=True)]))


FSDP_IMPORT = importing("integrations._internal.fsdp.private_api")
REMOVED: list[tuple[str, str, str, Callable[[], object]]] = [
    ("LOCAL_STEPS", "torch", "_fused_sgd_", partial(train_one_step, algorithm="pd", period=2)),
    ("ALLREDUCE", "torch", "_foreach_copy_", partial(train_one_step, algorithm="allreduce")),
    ("BLOCKS", "torch", "_foreach_lerp_", start_blocks),
    ("FSDP", "torch.distributed.fsdp", "FSDPModule._get_fsdp_state", FSDP_IMPORT),
    ("FSDP_MUON", "torch.optim._muon", "_adjust_lr", start_muon),
    ("TRANSFORMERS", "transformers.trainer", "Trainer._save_rng_state", importing("integrations.transformers")),
    ("DEEPSPEED", "deepspeed.runtime.engine", "DeepSpeedEngine._take_model_step", start_deepspeed),
    ("HOROVOD", "horovod.torch.optimizer", "_DistributedOptimizer._allreduce_grad_async", start_horovod),
]


@pytest.mark.parametrize(("api", "module", "path", "start"), REMOVED, ids=[row[0] for row in REMOVED])
def test_a_removed_attribute_is_named_at_start_up(
    monkeypatch: pytest.MonkeyPatch, api: str, module: str, path: str, start: Callable[[], object]
) -> None:
    owner = pytest.importorskip(module)
    importlib.import_module("torch._dynamo")  # It lists torch's functions when it is imported.
    *classes, name = path.split(".")
    monkeypatch.delattr(getattr(owner, classes[0]) if classes else owner, name)
    with pytest.raises(ConfigError) as error:
        start()
    assert str(error.value) == sentence(f"{module}.{path}", APIS[api])


def test_a_removed_module_stops_only_the_feature_that_needs_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torch.optim._muon", None)
    with pytest.raises(ConfigError) as error:
        start_muon()
    assert str(error.value) == sentence("torch.optim._muon._adjust_lr", APIS["FSDP_MUON"])
    FSDP_IMPORT()


WITHOUT_PRIVATE_APIS = """
import torch, torch._dynamo, torch.utils._pytree
from torch.nn.parallel import DistributedDataParallel

del torch._fused_sgd_, torch.autograd._unsafe_preserve_version_counter
del torch.distributed.distributed_c10d._abort_process_group, DistributedDataParallel._lazy_init
tree_map_only, profiler_enabled = torch.utils._pytree.tree_map_only, torch.autograd._profiler_enabled
del torch.utils._pytree.tree_map_only, torch.autograd._profiler_enabled

import decent_opt
from decent_opt.launcher.install import apply_patches

apply_patches()
# torch's own optimizers need these two.
torch.utils._pytree.tree_map_only, torch.autograd._profiler_enabled = tree_map_only, profiler_enabled
model = torch.nn.Linear(2, 2)
optimizer = decent_opt.decentralize(model, torch.optim.SGD(model.parameters(), lr=0.1), algorithm="allreduce")
model(torch.ones(2)).sum().backward()
optimizer.step()
"""


def test_the_import_the_launcher_and_other_features_survive_missing_attributes() -> None:
    subprocess.run([sys.executable, "-c", WITHOUT_PRIVATE_APIS], check=True, timeout=100)


@pytest.mark.long
def test_the_trainer_under_the_launcher_loads_without_the_private_apis_of_sharding() -> None:
    program = (
        "import accelerate, deepspeed\n"
        "del accelerate.Accelerator._prepare_fsdp2, deepspeed.DeepSpeedEngine._take_model_step\n"
        "del deepspeed.zero.Init._post_init_method\n"
        "from decent_opt.launcher.install import apply_patches; apply_patches()\n"
        "import decent_opt.integrations.accelerate, decent_opt.integrations.transformers, sys\n"
        "assert 'decent_opt.integrations._internal.fsdp.private_api' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program], check=True, timeout=100)


def start_without_an_instance_attribute(rank: int) -> str:
    model = fully_shard(
        torch.nn.Linear(2, 2), mesh=init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "shard"))
    )
    if rank == 1:
        del fsdp_parameters(fsdp_groups(model))[0].padded_sharded_param_size
    with pytest.raises(ConfigError) as error:
        quantize_all_reduce(model)
    return str(error.value)


def test_an_instance_attribute_that_one_rank_lacks_is_named_on_all(ranks: RankPool) -> None:
    attribute = "torch.distributed.fsdp._fully_shard._fsdp_param.FSDPParam.padded_sharded_param_size"
    expected = sentence(attribute, APIS["FSDP_ALLREDUCE"])
    assert all(expected in error for error in ranks.run(start_without_an_instance_attribute, 2))
