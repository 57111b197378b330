"""One warning for `torch.save(model.state_dict())` while the workers' models differ."""

from __future__ import annotations

import copy
import logging
import pickle

import pytest

from decent_opt import checkpoint
from decent_opt.checkpoint.mixture import watch
from decent_opt.testing import run_ranks
from tests.checkpoint.training import made, train

pytestmark = pytest.mark.timeout(60)


def asks(rank: int, folder: str) -> None:
    model, optimizer = made()
    watch(model, optimizer)
    model.state_dict()  # all begin equal
    train(model, optimizer, rank, 3)
    with optimizer.averaged():
        model.state_dict()
    checkpoint.save(f"{folder}/run", model=model, optimizer=optimizer)
    copy.deepcopy(model).state_dict()
    pickle.loads(pickle.dumps(model)).state_dict()
    optimizer.consensus_()
    model.state_dict()
    logging.getLogger("decent_opt").warning("from here on")
    train(model, optimizer, rank, 3, 4)
    model.state_dict()
    model.state_dict()


def test_saving_one_replica_warns_once(tmp_path, caplog: pytest.LogCaptureFixture) -> None:  # type: ignore
    with caplog.at_level(logging.WARNING):
        run_ranks(asks, 2, "loopback", (str(tmp_path),))
    texts = [record.getMessage() for record in caplog.records]
    assert sum(text.startswith("state_dict() was called on one worker's own model") for text in texts) == 2
    assert texts[0] == "from here on"
