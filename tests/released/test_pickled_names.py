"""`pickle` finds every class and function that a release has pickled, also those that were moved or deleted."""

from __future__ import annotations

import pickle
import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import torch

from decent_opt._upgrades import stored_names

FIND_ALL = """
import io, pickle, sys

unpickler = pickle.Unpickler(io.BytesIO(pickle.dumps(None, protocol=4)))
unpickler.load()  # It accepts dotted names only with this protocol.
for module, *names in map(str.split, sys.stdin.readlines()[1:]):
    for name in names:
        assert callable(unpickler.find_class(f"decent_opt.{module}", name)), (module, name)
"""


def test_all_names_are_found_in_a_process_that_has_not_imported_the_package() -> None:
    names = Path(__file__).with_name("pickled_names.txt").read_bytes()
    subprocess.run([sys.executable, "-c", FIND_ALL], input=names, check=True, timeout=120)


def test_other_modules_and_names_stay_missing() -> None:
    assert find_spec("decent_opt.optim.shared") is None
    assert not hasattr(import_module("decent_opt.optim.shared_moment"), "WarmupMomentAdamW")


def test_a_model_runs_with_hooks_that_no_longer_exist() -> None:
    model = torch.nn.Identity()
    function = b"cdecent_opt.integrations._internal.launcher.comparison\n_before_forward\n."
    model.register_forward_pre_hook(pickle.loads(function))
    model.register_state_dict_pre_hook(pickle.loads(b"cdecent_opt.integrations.inside.hugging_face.shown\n_Reads\n)R."))
    assert model(torch.ones(1)) == 1
    assert model.state_dict() == {}


def test_checkpoints_may_name_a_renamed_optimizer() -> None:
    assert stored_names("WarmupMomentAdamW") == {"WarmupMomentAdamW", "SharedMomentAdamW"}
    assert stored_names("SGD") == {"SGD"}
