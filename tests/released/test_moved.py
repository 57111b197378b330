"""The tables of `_moved.py`: every old path and name leads to its current object."""

import pickle
import subprocess
import sys
from dataclasses import replace
from importlib import import_module
from types import SimpleNamespace

import pytest
import torch

from decent_opt import _moved
from decent_opt.communication import Hosts, ShardedHosts
from tests.released.interface import horovod


def test_old_and_new_paths_give_the_same_module():
    with horovod():
        for old, current in _moved.MODULES.items():
            module = import_module(f"decent_opt.{old}")
            assert module is import_module(f"decent_opt.{current}")
            assert module.__spec__.name == f"decent_opt.{current}"


def test_every_old_name_is_its_current_object():
    with horovod():
        for name, renamed in _moved.NAMES.items():
            module = import_module(f"decent_opt.{name}")
            for old, location in renamed.items():
                source, _, current = location.rpartition(":")
                assert getattr(module, old) is getattr(import_module(f"decent_opt.{source or name}"), current)


def test_a_pickle_finds_a_class_that_was_moved_and_renamed():
    from decent_opt.optim.local_adamw import WarmupMomentAdamW

    assert pickle.loads(b"cdecent_opt.optim.shared_moment\nSharedMomentAdamW\n.") is WarmupMomentAdamW


@pytest.mark.parametrize("cls", [Hosts, ShardedHosts])
def test_hosts_take_and_show_their_groups_by_the_old_names(cls):
    hosts = cls(inside="own host", across="other hosts")
    assert hosts == cls("own host", "other hosts") == cls(intra_node="own host", inter_node="other hosts")
    assert (hosts.inside, hosts.across) == ("own host", "other hosts")
    assert replace(hosts, inside="new") == cls("new", "other hosts")


def test_the_shard_groups_of_deepspeed_keep_their_old_names():
    module = import_module("decent_opt.integrations.inside.deepspeed.start")
    groups = SimpleNamespace(intra_node="own host", inter_node="other hosts")
    assert module.ShardGroups.inside.fget(groups) == "own host"
    assert module.ShardGroups.across.fget(groups) == "other hosts"


FIRST_IMPORTS = """
import sys

for _ in range(2):  # the second time as a hot reloader does it
    import decent_opt

    assert decent_opt.gossip.PeriodicGossip.__module__ == "decent_opt.algorithms.pd_sgdm.gossip"
    assert decent_opt.rounds.worker.Rounds is decent_opt.worker.worker.Worker
    assert decent_opt.optim.iasgd.IASGD is decent_opt.IASGD
    assert not hasattr(decent_opt, "no_such_module")

    import decent_opt.optim.proximal

    assert callable(decent_opt.optim.proximal), "the old module has replaced the function of the same name"
    for name in [name for name in sys.modules if name.startswith("decent_opt")]:
        del sys.modules[name]
"""


def test_old_paths_work_in_a_new_process_and_after_a_second_import():
    subprocess.run([sys.executable, "-c", FIRST_IMPORTS], check=True, timeout=120)


def test_a_model_that_was_pickled_during_a_comparison_still_runs() -> None:
    hook = pickle.loads(b"cdecent_opt.integrations._internal.launcher.comparison\n_before_forward\n.")
    model = torch.nn.Identity()
    model.register_forward_pre_hook(hook)
    assert model(torch.ones(1)) == 1
