"""An optimizer that continues a saved method with local steps, which its options do not name."""

from __future__ import annotations

import pickle

import torch
from torch import nn

from decent_opt import DecentConfig, checkpoint, decentralize
from decent_opt.testing import run_ranks
from tests.helpers.optimizers import ScheduleFree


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


def test_a_pickle_of_pd_that_names_onebit():
    def work(rank):
        saved = start(ScheduleFree, algorithm="pd")
        saved._config = DecentConfig(algorithm="onebit")  # as in 0.6.0, where this name selected `pd` for it
        assert pickle.loads(pickle.dumps(saved)).rounds.config.algorithm == "pd"

    run_ranks(work, 2, "loopback")
