"""The timeout defaults to the framework's own."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from decent_opt import PDSGDM, Decentralized, PeerLost
from decent_opt.communication import DistributedTransport, time_limit
from decent_opt.integrations.ddp import GossipState, decentralize
from decent_opt.testing import RankPool
from tests.integrations.hugging_face.environment import launched, net
from tests.integrations.hugging_face.small_trainer import SGDM, trainer_of


def sgd(model: torch.nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.1)


def limits(rank: int, folder: str) -> tuple[float | None, dict[str, float]]:
    """The limit of the program's own process group, and those of rounds, by who has made them."""
    from accelerate import Accelerator

    from decent_opt.integrations.accelerate import decentralized, prepare

    ddp = DistributedDataParallel(net())
    made = {
        "DDP": decentralize(ddp, sgd(ddp)),
        "DDP, one of ours": decentralize(ddp, PDSGDM(ddp.parameters(), lr=0.1)),
        "DDP, a hook": GossipState(sgd(ddp), ddp=ddp, algorithm="onebit"),
        "asked for": decentralize(ddp, sgd(ddp), timeout=77),
        "asked for, in a config": decentralize(ddp, PDSGDM(ddp.parameters(), lr=0.1, config={"timeout": 300})),
        "goes on without a peer": decentralize(ddp, sgd(ddp), algorithm="onebit", on_peer_loss="continue"),
        "no framework": Decentralized(sgd(net()), algorithm="onebit"),
    }
    with launched():
        model = net()
        made["Accelerate"] = decentralized(prepare(Accelerator(), model, sgd(model), config="onebit")[1])
    with launched():
        trainer = trainer_of(folder, max_steps=1, optimizer_cls_and_kwargs=SGDM)
        trainer.train()
        made["Trainer"] = trainer.optimizer.optimizer
    found: dict[str, Any] = {name: item.rounds.transport.timeout for name, item in made.items()}
    return time_limit(), found


def test_default_timeout_comes_from_framework(ranks: RankPool, tmp_path: Path) -> None:
    for limit, found in ranks.run(limits, 2, (str(tmp_path),)):
        assert limit not in (None, 300)
        asked = {"asked for": 77, "asked for, in a config": 300, "goes on without a peer": 300, "no framework": 300}
        assert found == dict.fromkeys(found, limit) | asked


def late(rank: int) -> tuple[bool, str]:
    """Rank 1 comes late: it is waited for after the limit was raised, and not after it was lowered."""
    transport = DistributedTransport(timeout=1)
    transport.wait_up_to(60)
    message, answer = torch.full((3,), float(rank)), torch.zeros(3)
    time.sleep(1.4 * rank)
    transport.post({1 - rank: message}, {1 - rank: answer}, 0).wait()
    transport.average_([message])
    time.sleep(1.4 * rank)
    transport.average_([message])
    transport.wait_up_to(0.5)
    time.sleep(1.5 * rank)
    try:
        transport.post({1 - rank: message}, {1 - rank: answer}, 1).wait()
    except PeerLost as error:
        return bool(answer[0] == 1 - rank), str(error)
    return False, ""


def test_transport_timeout_can_be_changed(ranks: RankPool) -> None:
    first, second = ranks.run(late, 2)
    assert first[0]
    assert second[0]
    assert "the timeout is 0.5 s" in first[1]
