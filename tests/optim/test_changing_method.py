"""An optimizer that starts with the default all-reduce, and loads states of methods with local steps."""

from __future__ import annotations

import torch
from torch import nn

from decent_opt import checkpoint, decentralize
from decent_opt.testing import run_ranks
from tests.state.test_weight_like import ScheduleFree


def start(kind=torch.optim.Adam, **options):
    model = nn.Linear(2, 2)
    return decentralize(model, kind(model.parameters()), **options)


def test_the_options_of_one_state_do_not_apply_to_the_next():
    def work(rank):
        optimizer = start()
        for saved in (start(algorithm="pd", period=4), start(algorithm="onebit")):
            optimizer.load_state_dict(saved.state_dict())
            assert optimizer.rounds.config == saved.rounds.config

    run_ranks(work, 2, "loopback")


def test_an_optimizer_that_supports_only_pd_resumes_from_a_folder(tmp_path):
    def work(rank):
        saved = start(ScheduleFree, algorithm="pd", period=4)
        checkpoint.save(tmp_path / "saved", optimizer=saved)
        optimizer = start(ScheduleFree)
        checkpoint.load(tmp_path / "saved", optimizer=optimizer)
        assert optimizer.rounds.config == saved.rounds.config

    run_ranks(work, 2, "loopback")
