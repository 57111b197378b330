"""The table of patches is complete, is shown to users, and can be reverted."""

from __future__ import annotations

import importlib.util
import inspect
import re
import subprocess
import sys
import zipfile
from pathlib import Path
from pkgutil import resolve_name

import pytest
import torch
from typer.testing import CliRunner

from tests.helpers.megatron_import import import_megatron

ROOT = Path(__file__).parents[1]
FRAMEWORKS = ("torch", "accelerate", "transformers", "deepspeed")
HAS_HOROVOD = importlib.util.find_spec("horovod") is not None

# This file is also a script, which takes a snapshot before it imports decent_opt. The imports are therefore local.


def table_rows() -> list[tuple[str, str]]:
    from decent_opt._patching import PATCHES

    rows = (row for section in PATCHES.values() for row in section)
    return [(f"{owner}: {', '.join(names.split())}", reason) for owner, names, reason in rows]


def test_doctor_matches_table() -> None:
    from decent_opt.cli import app

    output = CliRunner().invoke(app, ["doctor", "--patches"], env={"COLUMNS": "500"}).output
    assert re.findall(r"^[│|] (\S+: .*?) +[│|] (.*?) +[│|]$", output, re.MULTILINE) == table_rows()


def test_unlisted_targets_raise() -> None:
    from decent_opt._patching import add_global_hook, patch, patch_everywhere, replaced

    for attempt in (
        lambda: patch("torch.nn.Module", unlisted=None),
        lambda: patch_everywhere("torch", "unlisted", None),
        lambda: add_global_hook(torch.nn.modules.module.register_module_forward_hook, print),
        replaced(torch, unlisted=None).__enter__,
        replaced(torch.nn.Module, unlisted=None).__enter__,
    ):
        with pytest.raises(ValueError, match="PATCHES"):
            attempt()


def test_temporary_patches_end_after_an_error() -> None:
    from decent_opt._patching import replaced

    model = torch.nn.Identity()
    get_rank = torch.distributed.get_rank
    with pytest.raises(TypeError), replaced(torch.distributed, get_rank=None), replaced(model, forward=None):
        model(1)
    assert model(1) == 1
    assert torch.distributed.get_rank is get_rank


@pytest.mark.parametrize("then", ["a sibling", "a watched sibling", "a reload", "nothing"])
def test_import_callback_leaves_a_shared_loader_alone(
    then: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from decent_opt._patching import import_hook

    with zipfile.ZipFile(tmp_path / "both.zip", "w") as archive:
        archive.writestr("zipped_first.py", "")
        archive.writestr("zipped_second.py", "")
    monkeypatch.syspath_prepend(tmp_path / "both.zip")
    seen: list[str] = []
    monkeypatch.setitem(import_hook.changes, "zipped_first", [lambda module: seen.append(module.__name__)])
    if then == "a watched sibling":
        monkeypatch.setitem(import_hook.changes, "zipped_second", [lambda module: None])
    try:
        importlib.util.find_spec("zipped_first")  # Libraries probe for a package before they import it.
        first = importlib.import_module("zipped_first")
        if "sibling" in then:
            importlib.import_module("zipped_second")
        if then == "a reload":
            importlib.reload(first)
    finally:
        sys.modules.pop("zipped_first", None)
        sys.modules.pop("zipped_second", None)
    assert seen == ["zipped_first"] * (2 if then == "a reload" else 1)
    assert first.__loader__ is first.__spec__.loader is sys.path_importer_cache[str(tmp_path / "both.zip")]


@pytest.mark.parametrize("scenario", ["apply_and_revert", "revert_before_import"])
def test_in_new_process(scenario: str) -> None:
    if not all(map(importlib.util.find_spec, FRAMEWORKS)):
        pytest.skip("a framework is not installed")
    subprocess.run([sys.executable, "-m", "tests.test_patching", scenario], cwd=ROOT, check=True, timeout=200)


def snapshot() -> dict[object, dict[str, object]]:
    """Return the attributes of the frameworks' modules and of their classes."""
    packages = (*FRAMEWORKS, "horovod", "megatron", "safetensors")
    modules = [module for name, module in sys.modules.items() if module and name.partition(".")[0] in packages]
    classes = [value for module in modules for value in vars(module).values() if issubclass(type(value), type)]
    return {owner: dict(vars(owner)) for owner in (*modules, *classes)}


def changed_since(before: dict[object, dict[str, object]]) -> set[tuple[object, str]]:
    """Return the functions and classes that were replaced or removed, and the methods that were added."""
    return {
        (owner, name)
        for owner, old in before.items()
        for name in old.keys() | (vars(owner).keys() if isinstance(owner, type) else ())
        if (new := vars(owner).get(name)) is not old.get(name)
        and any(callable(value) or hasattr(type(value), "__get__") for value in (new, old.get(name)))
    }


def accepts_all_arguments(replacement: object, original: object) -> bool:
    """Return whether a replacement can be called with every parameter of the function that it replaces."""
    if not (inspect.isfunction(replacement) and inspect.isfunction(original)):
        return True
    parameters = inspect.signature(original).parameters.values()
    positional = [None for p in parameters if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
    keywords = {p.name: None for p in parameters if p.kind is p.KEYWORD_ONLY}
    # The wrapper that hides a function from torch.compile accepts anything, so look at the first one that is ours.
    ours = inspect.unwrap(replacement, stop=lambda function: function.__globals__["__name__"].startswith("decent_opt"))
    try:
        inspect.signature(ours, follow_wrapped=False).bind_partial(*positional, **keywords)
    except TypeError:
        return False
    return True


def apply_all() -> None:
    from decent_opt.integrations._internal.deepspeed.gathered_edits import _patch_gathered_parameters
    from decent_opt.integrations._internal.deepspeed.sharded.stage3_weights import _patch_all_gathers
    from decent_opt.integrations._internal.fsdp.adapter import _patch_all_gather, _patch_reduce
    from decent_opt.integrations._internal.fsdp.grad_access import _patch_grad
    from decent_opt.integrations._internal.fsdp.muon import patch_muon
    from decent_opt.integrations._internal.fsdp1.adapter import _patch_collectives as patch_fsdp1
    from decent_opt.integrations._internal.hugging_face.zero_loading import load_on_every_host
    from decent_opt.launcher.install import apply_patches

    if HAS_HOROVOD:
        importlib.import_module("decent_opt.integrations._internal.horovod.unnamed").patch_operations()
        importlib.import_module("decent_opt.integrations._internal.horovod.in_flight").patch_interruptions()
    from decent_opt.sparse.method import _follow_optimizers

    apply_patches()
    load_on_every_host()
    _patch_gathered_parameters()
    _patch_reduce()
    _patch_all_gather()
    _patch_grad()
    patch_muon()
    patch_fsdp1()
    _patch_all_gathers()
    _follow_optimizers()
    if HAS_HOROVOD:
        importlib.import_module("decent_opt.integrations.horovod").patch_horovod_optimizer()


def apply_and_revert() -> None:
    import_megatron()
    for module in (
        "deepspeed",
        "megatron.core.distributed",
        "torch.distributed._composable.fsdp",
        "torch.distributed._composable.replicate_with_fsdp",
    ):
        importlib.import_module(module)
    if HAS_HOROVOD:
        importlib.import_module("horovod.torch")
    from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks
    from transformers import PreTrainedModel, Trainer

    before = snapshot()
    from decent_opt._patching import PATCHES, replaced, revert_patches

    # tests/programs and the tests of the exports cover the patches of these packages. Only Ray's workers patch os,
    # and the tests of forked ranks cover multiprocessing.
    left_out = {"ray", "verl", "trl", "os", "multiprocessing"}
    left_out |= set() if HAS_HOROVOD else {"horovod"}
    *permanent, temporary = (
        {
            (resolve_name(owner), name)
            for owner, names, _ in rows
            for name in names.split()
            if owner.partition(".")[0] not in left_out
            and owner != "accelerate.commands.config"  # Our sitecustomize patches it.
        }
        for rows in PATCHES.values()
    )
    assert changed_since(before) == permanent[0]
    expected = {
        (owner, name)
        for owner, name in set().union(*permanent)
        if owner is not sys and hasattr(owner, name) and not name.startswith("register_optimizer")
    }
    expected.remove((resolve_name("torch.optim.Optimizer"), "step"))  # Only its subclasses are patched.
    for home, name in (
        ("torch.distributed", "destroy_process_group"),
        ("horovod.torch", "broadcast_optimizer_state"),
        *(("horovod.torch", name) for name in ("join", "init", "shutdown")),
    ):
        function = getattr(sys.modules.get(home), name, object())
        expected |= {(owner, name) for owner, old in before.items() if old.get(name) is function}
    if not isinstance(vars(PreTrainedModel)["_load_pretrained_model"], staticmethod):  # transformers 4
        expected.remove((PreTrainedModel, "_load_pretrained_model"))
    for _ in range(2):
        apply_all()
        assert not (difference := changed_since(before) ^ expected), difference
        patched = snapshot()
        for owner, name in expected:
            assert accepts_all_arguments(patched[owner][name], before[owner].get(name)), (owner, name)
        apply_all()
        assert not changed_since(patched)
        assert (len(_global_optimizer_pre_hooks), len(_global_optimizer_post_hooks)) == (1, 1)
        for owner, name in temporary:
            assert hasattr(owner, name)
            with replaced(owner, **{name: None}):
                assert getattr(owner, name) is None
        revert_patches()
        assert not _global_optimizer_pre_hooks and not _global_optimizer_post_hooks
        # CPython cannot remove a `__new__`, so an equivalent of `object.__new__` remains.
        assert (left := changed_since(before)) == {(owner, name) for owner, name in expected if name == "__new__"}, left
        subclass = type("Subclass", (Trainer,), {"__init__": lambda self, argument: None})
        assert type(subclass(1)) is subclass


def revert_before_import() -> None:
    from decent_opt._patching import after_import, revert_patches
    from decent_opt.launcher.install import apply_patches

    apply_patches()
    assert sum(type(finder).__module__.startswith("decent_opt") for finder in sys.meta_path) == 2
    imported: list[object] = []
    after_import("tabnanny", imported.append)
    after_import("pyclbr", imported.append)
    first = importlib.import_module("tabnanny")
    revert_patches()
    importlib.import_module("pyclbr")
    assert imported == [first]
    assert resolve_name("decent_opt.optim.iasgd:IASGD"), "pickles must still load"


if __name__ == "__main__":
    globals()[sys.argv[1]]()
