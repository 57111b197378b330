"""The pull of Adam's first moments, and clipping by the mean's norm, on the fake device."""

from __future__ import annotations

from collections import Counter
from contextlib import nullcontext
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decent_opt import Decentralized
from decent_opt.gossip.owners import BucketOwners
from decent_opt.rounds import clipping, common, first_moment
from decent_opt.testing import run_ranks
from tests.gpu.fake import Cuda, Log, Mode, catch_up, to_cuda
from tests.gpu.test_fake import path as path

SIZE, STEPS, FIRST_STEPS, WAITING_ROUNDS = 300, 9, 2, 4
# The exchange of second moments waits, also without a pull.
OF_SECOND_MOMENTS = ("to the device at gossip/common.py", "copy_ at gossip/common_moment.py")


def train(rank: int, device: str, pull: float) -> tuple[Tensor, Tensor, Counter[str]]:
    """First moments; the last norm over the own one; and what the host waited for while messages were hidden."""
    move = to_cuda if device == "cuda" else torch.clone
    generator, stops = torch.Generator().manual_seed(rank), Counter[str]()
    with Mode() if device == "cuda" else nullcontext():
        parameters = [nn.Parameter(move(torch.ones(SIZE))) for _ in range(2)]
        optimizer = Decentralized(torch.optim.AdamW(parameters, lr=0.01), momentum_pull=pull)
        for step in range(STEPS):
            gradients = torch.randn(2, SIZE, generator=generator)
            parameters[0].grad, parameters[1].grad = map(move, gradients)
            catch_up()
            log = Log.begin()
            norm = optimizer.clip_grad_norm_(parameters, 1.0)
            optimizer.step()
            if step >= WAITING_ROUNDS:
                stops += log.stops
        optimizer.close()
        moments = torch.cat([optimizer.state[p]["exp_avg"] for p in parameters])
    return moments.cpu(), norm.cpu() / gradients.norm(), stops


def exchange(*args: Any, plain: Any = BucketOwners.exchange) -> Any:
    """Owners make tensors on the device in the message thread."""
    with Mode():
        return plain(*args)


def tensor(*args: Any, device: Any = "cpu", plain: Any = torch.tensor, **options: Any) -> Tensor:
    """`torch.tensor`, which `Mode` does not see."""
    return plain(*args, **options).to(device)


def grouped(lists: list[list[Tensor]]) -> Any:
    """By device and dtype, for torch's clipping: its C++ sees a CPU, and would have the factor copied there."""
    return {(lists[0][0].device, lists[0][0].dtype): (lists, [])}


@pytest.mark.parametrize("path", ["host"], indirect=True)
def test_both_are_as_on_the_cpu_and_the_host_does_not_wait(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(common, "WAITING_ROUNDS", WAITING_ROUNDS)
    for module in (first_moment, clipping):
        monkeypatch.setattr(module, "FIRST_STEPS", FIRST_STEPS)
    alone, expected = (run_ranks(train, 2, "loopback", ("cpu", pull)) for pull in (0.0, 0.4))
    monkeypatch.setattr(first_moment, "Tensor", Cuda)  # only plain tensors are pulled, as those of a real GPU are
    monkeypatch.setattr(BucketOwners, "exchange", exchange)
    monkeypatch.setattr(torch, "tensor", tensor)
    monkeypatch.setattr(nn.utils.clip_grad, "_group_tensors_by_device_and_dtype", grouped)
    found = run_ranks(train, 2, "loopback", ("cuda", 0.4))
    for (moments, share, stops), (same, same_share, _) in zip(found, expected, strict=True):
        assert not [stop for stop in stops if not stop.startswith(OF_SECOND_MOMENTS)]
        torch.testing.assert_close((moments, share), (same, same_share), rtol=0, atol=1e-4)
        assert share < 0.98
    assert (found[0][0] - alone[0][0]).norm() > 0.5 * alone[0][0].norm()  # clipping alone changes them by a tenth
