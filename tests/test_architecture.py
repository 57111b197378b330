"""The layers of the package: a folder imports only from lower layers; the lowest do not use torch.distributed."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import networkx as nx
import pytest

from decent_opt.local_steps.algorithm import Algorithm
from tests.helpers.sources import PACKAGE, sources

ROOT = "the package itself"  # `import decent_opt`: its public names, for those who use it as a stranger would

BASE = "the base"  # `errors.py` and the private modules beside it
METHODS = {"allreduce", "sparse", "local_steps", "sparsification"}

# Low to high, as in docs/architecture.md. Folders of the same layer do not import each other.
LAYERS: list[set[str]] = [
    {BASE},
    {"config"},
    {"monitoring", "native"},
    {"communication", "compression", "topology"},
    {"collectives", "replica", "planner", "theory", "testing"},
    METHODS,
    {"exchange", "simulation"},
    {"optim"},
    {"checkpoint", "islands"},
    {"integrations"},
    {"launcher"},
    {ROOT},
    {"recipes"},
    {"cli"},
]
LAYER_OF = {folder: layer for layer, folders in enumerate(LAYERS) for folder in folders}
SHARED = "the shared modules"  # the files directly in `integrations/_internal/`
INTEGRATION_LAYERS: list[set[str]] = [
    {SHARED},
    {"ddp"},
    {"fsdp", "fsdp1", "deepspeed", "horovod", "megatron"},
    {"hugging_face", "dispatch"},
]
ALGORITHMS = ("pd", "cpd")
NO_DISTRIBUTED = {"topology", "compression", "errors", "config", "native"}


def folder_of(dotted: str) -> str:
    name = dotted.partition(".")[0]
    if name in ("probe", "run"):  # the commands for `torchrun -m`
        return "cli"
    return BASE if re.fullmatch(r"errors|_[a-z_]*[a-z]", name) else name or ROOT


def imports(source: str, module: str, is_package: bool = False) -> Iterator[tuple[int, str]]:
    """Yield (line, absolute dotted name) of every import, wherever in the file, names of `from` included."""
    package = ["decent_opt", *module.split(".")] if module else ["decent_opt"]
    if not is_package:
        package = package[:-1]
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            for name in node.names:
                yield node.lineno, name.name
        elif isinstance(node, ast.ImportFrom):
            base = package[: len(package) - node.level + 1] if node.level else []
            stem = ".".join([*base, *([node.module] if node.module else [])])
            for name in node.names:
                yield node.lineno, f"{stem}.{name.name}"


def violations(source: str, module: str, is_package: bool = False) -> list[str]:
    """Sentences for the imports that go sideways or up, and for torch.distributed where it is not wanted."""
    folder, found = folder_of(module), []
    for line, name in imports(source, module, is_package):
        if module.partition(".")[0] in NO_DISTRIBUTED and name.startswith("torch.distributed"):
            found.append(f"{module}:{line}: {folder} imports torch.distributed")
        if name.partition(".")[0] != "decent_opt":
            continue
        other = folder_of(name.removeprefix("decent_opt").removeprefix("."))
        if other not in LAYER_OF:
            other = ROOT  # `from decent_opt import PDSGDM`
        if other != folder and LAYER_OF[other] >= LAYER_OF[folder]:
            found.append(f"{module}:{line}: {folder} imports {other}, which is not below it")
    return found


def test_a_folder_imports_only_from_lower_layers() -> None:
    found = []
    for module, path in sorted(sources().items()):
        assert folder_of(module) in LAYER_OF, f"{module}: give its folder a layer in {Path(__file__).name}"
        found += violations(path.read_text("utf-8"), module, path.name == "__init__.py")
    assert found == []


def test_every_layer_names_only_folders_that_exist() -> None:
    assert set(map(folder_of, sources())) == set(LAYER_OF)


def test_the_lowest_layers_do_not_touch_torch_distributed() -> None:
    found = [
        f"{module}:{node.lineno}"
        for module, path in sources().items()
        if module.partition(".")[0] in NO_DISTRIBUTED
        for node in ast.walk(ast.parse(path.read_text("utf-8")))
        if isinstance(node, ast.Attribute) and node.attr == "distributed"
    ]
    assert found == []


def import_graph() -> nx.DiGraph:
    """Includes imports inside functions and under TYPE_CHECKING."""
    files = sources()
    graph = nx.DiGraph()
    for module, path in files.items():
        for _, name in imports(path.read_text("utf-8"), module, path.name == "__init__.py"):
            other = name.removeprefix("decent_opt").removeprefix(".") if name.startswith("decent_opt") else ""
            while other and other not in files:
                other = other.rpartition(".")[0]
            if other and other != module:
                graph.add_edge(module, other)
    return graph


def integration_of(module: str) -> str:
    """Return a module's entry in `INTEGRATION_LAYERS`. Public modules belong to the folder of their framework."""
    _, name, *rest = module.split(".")
    if name == "_internal":
        return rest[0] if (PACKAGE / "integrations" / "_internal" / rest[0]).is_dir() else SHARED
    return "hugging_face" if name in ("accelerate", "transformers") else name.partition("_")[0]


def test_integrations_import_only_from_lower_layers() -> None:
    layer_of = {name: layer for layer, names in enumerate(INTEGRATION_LAYERS) for name in names}
    modules = {module for module in sources() if module.startswith("integrations.")} - {"integrations._internal"}
    assert set(map(integration_of, modules)) == set(layer_of)
    for module, imported in import_graph().subgraph(modules).edges:
        own = integration_of(module)
        other = integration_of(imported)
        assert own == other or layer_of[other] < layer_of[own], f"{module} imports {imported}"


def test_no_files_import_each_other_in_a_circle() -> None:
    circles = nx.strongly_connected_components(import_graph())
    assert [sorted(circle) for circle in circles if len(circle) > 1] == []


@pytest.mark.parametrize("folders", [METHODS, {f"local_steps.{name}" for name in ALGORITHMS}], ids=["all", "local"])
def test_no_method_imports_another_even_indirectly(folders: set[str]) -> None:
    graph = import_graph()
    for folder in folders:
        own = [module for module in graph if f"{module}.".startswith(f"{folder}.")]
        reached = {other for module in own for other in nx.descendants(graph, module)}
        foreign = tuple(f"{other}." for other in folders - {folder})
        assert own
        assert [module for module in reached if f"{module}.".startswith(foreign)] == []


def test_the_default_path_does_not_depend_on_local_steps() -> None:
    graph = import_graph()
    own = {module for module in graph if folder_of(module) == "exchange"}
    reached = {other for module in own for other in nx.descendants(graph, module)}
    assert "exchange.attachment" in own
    assert not set(map(folder_of, reached)) & {"local_steps", "optim", "islands", "checkpoint", "simulation"}


def test_algorithms_derive_from_the_interface_alone_and_nothing_asks_for_their_type() -> None:
    import_module("decent_opt.local_steps.setup")  # imports every algorithm
    classes = Algorithm.__subclasses__()
    assert len(classes) == 2
    assert all(cls.__bases__ == (Algorithm,) and not cls.__subclasses__() for cls in classes)
    names = "|".join([*(cls.__name__ for cls in classes), r"\w+Gossip"])
    asks = re.compile(rf"(isinstance|issubclass)\(.*\b({names})\b")
    assert [module for module, path in sources().items() if asks.search(path.read_text("utf-8"))] == []


def test_every_folder_with_modules_is_a_package() -> None:
    # The build collects packages, and a folder without __init__.py is none: a wheel would lack its modules.
    folders = {path.parent for path in sources().values()}
    assert [str(folder) for folder in sorted(folders) if not (folder / "__init__.py").exists()] == []


@pytest.mark.parametrize(
    ("module", "source", "complaint"),
    [
        ("topology.graphs", "from decent_opt.communication import connect", "topology imports communication"),
        ("topology.graphs", "def f():\n    import torch.distributed as dist", "imports torch.distributed"),
        ("topology.graphs", "from torch import distributed", "imports torch.distributed"),
        ("topology.graphs", "from ..optim import PDSGDM", "topology imports optim"),
        ("topology.graphs", "from .. import optim", "topology imports optim"),
        ("topology.graphs", "from decent_opt import compression", "topology imports compression"),
        ("sparsification.mean", "import decent_opt.local_steps.algorithm", "sparsification imports local_steps"),
        ("allreduce.quantized", "from decent_opt.sparse.method import Sparse", "allreduce imports sparse"),
        ("optim.pdsgdm", "from decent_opt import PDSGDM", f"optim imports {ROOT}"),
        ("integrations.ddp", "from decent_opt.recipes import demo", "integrations imports recipes"),
        ("errors", "from decent_opt.config import DecentConfig", f"{BASE} imports config"),
        ("", "from decent_opt.cli import app", f"{ROOT} imports cli"),
    ],
)
def test_the_check_notices(module: str, source: str, complaint: str) -> None:
    found = violations(source, module)
    assert len(found) == 1
    assert complaint in found[0]


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("optim.pdsgdm", "from decent_opt.optim.decentralized import Decentralized"),
        ("optim.pdsgdm", "from .decentralized import Decentralized"),
        ("local_steps.algorithm", "from decent_opt.errors import ConfigError\nimport torch.distributed"),
        ("recipes.demo", "import decent_opt\nfrom decent_opt import PDSGDM"),
        ("cli.doctor", "from decent_opt.testing import run_ranks"),
    ],
)
def test_the_check_lets_pass(module: str, source: str) -> None:
    assert violations(source, module) == []


def test_no_further_module_inspects_the_stack_the_heap_or_the_source() -> None:
    """Released behavior needs these. Answer a new ambiguity with an error and an explicit option instead."""
    launcher = ("callers", "optimizers", "running_process", "slurm")
    allowed = {"replica.optimizer_step", "integrations._internal.fsdp1.grad_access"}
    allowed |= {f"launcher.{name}" for name in launcher}
    words = (
        r"_getframe|_current_frames|currentframe|inspect\.stack|getsource|linecache|\w+_stack\(frame|gc\.get_(obj|ref)"
    )
    assert {module for module, path in sources().items() if re.search(words, path.read_text("utf-8"))} <= allowed
