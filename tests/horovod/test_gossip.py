"""PD-SGDM and CPD-SGDM on Horovod processes: comparison with the reference, and the transport's guarantees."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest

pytest.importorskip("horovod.torch", reason="Horovod is not installed; run `make horovod`")

import horovod.torch as hvd
import numpy as np
import torch
import torch.distributed as dist

import decent_opt
from decent_opt import CPDSGDM, PDSGDM, ConfigError, Decentralized
from decent_opt.errors import Disagreement, PeerLost
from decent_opt.integrations import horovod
from decent_opt.integrations.horovod import HorovodTransport, decentralize
from decent_opt.local_steps.state.period_fit import Fit, fit_in_force
from decent_opt.testing import run_ranks
from tests.helpers.ports import reserve_port
from tests.helpers.training import flat
from tests.horovod.gossip_checks import Worlds, check_cpd_matches_reference, check_pd_matches_reference
from tests.horovod.shared_checks import Words
from tests.integrations.ddp.small_ddp import batch, net, sgd, train
from tests.reference import compressed_runs, gossip_runs

pytestmark = pytest.mark.long  # test_smoke.py runs one case of each method.


@pytest.mark.parametrize(
    ("n", "rule", "topology", "options"),
    [
        (2, "sgdm", "ring", {}),
        (4, "adamw", "one-peer-exponential", gossip_runs.OPTIONS["everything"]),
        (4, "sgdm", "star", gossip_runs.OPTIONS["overlap and more"]),
    ],
)
def test_pd_matches_reference(worlds: Worlds, n: int, rule: str, topology: str, options: dict[str, Any]) -> None:
    check_pd_matches_reference(worlds, n, rule, topology, options)


@pytest.mark.parametrize("n", [2, 4])
@pytest.mark.parametrize(
    ("spec", "options"),
    list(zip(("sign", "random-blocks:block=64", "sign"), compressed_runs.OPTIONS[:3], strict=True)),
)
def test_cpd_matches_reference(worlds: Worlds, n: int, spec: str, options: dict[str, Any]) -> None:
    check_cpd_matches_reference(worlds, n, spec, options)


def fitted_period(rank: int) -> Fit | None:
    model = net()
    optimizer = decentralize(model, sgd(model), algorithm="cpd")
    train(model, optimizer, rank, range(24))
    optimizer.close()
    return fit_in_force(optimizer)


def test_cpd_fits_its_period(worlds: Worlds) -> None:
    (fit,) = set(worlds[4].run(fitted_period))
    assert fit is not None and fit.is_measured


def counted_round(rank: int, spec: str) -> tuple[list[list[int]], list[list[int]], dict[int, int], int]:
    """What Horovod's all-to-alls were given for each rank, and gave from each; and what the records say."""
    given: list[list[int]] = []
    original, taken = hvd.alltoall_async, []

    def counted(tensor: torch.Tensor, splits: torch.Tensor, **names: Any) -> int:
        assert tensor.numel() == int(splits.sum()) and tensor.dtype == torch.uint8
        given.append(splits.tolist())
        return original(tensor, splits, **names)

    transport = HorovodTransport()
    wait = transport.wait

    def noted(handle: int, round: int = -1) -> Any:
        answer = wait(handle, round)
        if isinstance(answer, tuple):
            taken.append(answer[1].tolist())
        return answer

    transport.wait = noted  # type: ignore[method-assign]
    hvd.alltoall_async = counted
    try:
        model = net()
        kind = PDSGDM if spec == "pd" else CPDSGDM
        options: dict[str, Any] = {} if spec == "pd" else {"compressor": spec}
        optimizer = kind(model.parameters(), lr=0.1, period=2, topology="ring", transport=transport, **options)
        train(model, optimizer, rank, range(4))
        optimizer.close()
    finally:
        hvd.alltoall_async = original
    sent: dict[int, int] = {}
    for record in optimizer.monitor.records:
        for peer, count in record.bytes_sent.items():
            sent[peer] = sent.get(peer, 0) + count
    return given, taken, sent, sum(p.nbytes for p in model.parameters())


@pytest.mark.parametrize("spec", ["pd", "sign"])
def test_only_neighbors_receive_bytes(worlds: Worlds, spec: str) -> None:
    for rank, (given, taken, records, model) in enumerate(worlds[4].run(counted_round, spec)):
        neighbours = {(rank - 1) % 4, (rank + 1) % 4}
        for splits in (given, taken):
            total = np.array(splits).sum(0)
            assert {peer for peer in range(4) if total[peer]} == neighbours
            # two rounds: the model each time and a header; or one bit an element and some scales
            for peer in neighbours:
                assert 2 * model < total[peer] < 2.1 * model if spec == "pd" else total[peer] < 2 * model / 16
        assert records == {peer: int(np.array(given).sum(0)[peer]) for peer in neighbours}


def start_and_consensus(rank: int) -> tuple[bool, float, float, bool, float]:
    model = net()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(rank)  # each starts elsewhere
    model.register_buffer("statistics", torch.tensor([float(rank)]))
    model.register_buffer("count", torch.tensor(rank))
    optimizer = decent_opt.decentralize(model, sgd(model), algorithm="pd", period=2, topology="ring")
    same_start = torch.equal(flat(model), flat(net())) and int(model.count) == 0
    train(model, optimizer, rank, range(3))
    mean = hvd.allreduce(flat(model), name="mean")
    before = optimizer.consensus_distance()
    with optimizer.averaged():
        inside = float((flat(model) - mean).norm())
    differs = bool((flat(model) - mean).norm() > 1e-3)
    optimizer.consensus_()
    return same_start, before, inside, differs, float((flat(model) - mean).norm())


def test_same_start_and_consensus(worlds: Worlds) -> None:
    for same_start, before, inside, differs, after in worlds[4].run(start_and_consensus):
        assert same_start and differs
        assert before > 1e-3
        assert inside < 1e-5 and after < 1e-5  # float32, a norm over 4700 elements


def special_parameters(rank: int, over_horovod: bool) -> tuple[torch.Tensor, bool]:
    """float16, sparse and missing gradients, two backward passes a step; whether the unused matrix stayed."""
    model = torch.nn.ModuleList([net(skip=True).half(), Words()])
    options: dict[str, Any] = {"transport": HorovodTransport()} if over_horovod else {}
    base = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = Decentralized(base, model=model, algorithm="pd", period=2, topology="ring", **options)
    for step in range(5):
        optimizer.zero_grad()
        for i in range(2):
            dense = model[0](batch(rank, 2 * step + i).half()).float().square().mean()
            (dense + 0.01 * model[1](torch.tensor([rank, step, 7]))).backward()
        optimizer.step()
    optimizer.close()
    return flat(model), torch.equal(model[0].middle.weight, net().half().middle.weight)


def test_special_parameters_match_run_without_horovod(worlds: Worlds) -> None:
    found = worlds[2].run(special_parameters, True)
    for (parameters, kept), (expected, _) in zip(
        found, run_ranks(special_parameters, 2, "loopback", (False,)), strict=True
    ):
        assert torch.equal(parameters, expected) and kept
    assert not torch.equal(found[0][0], found[1][0])


def beside_torch_distributed(rank: int, n: int, port: int) -> tuple[torch.Tensor, list[float]]:
    store = dist.TCPStore("127.0.0.1", port, is_master=rank == 0, wait_for_workers=False)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=n)
    try:
        model, sums = net(), []
        optimizer = decentralize(model, sgd(model), algorithm="pd", period=2, topology="ring", overlap_steps=1)
        for step in range(6):
            number = torch.tensor([float(rank + step)])
            work = dist.all_reduce(number, async_op=True)
            handle = hvd.allreduce_async(torch.tensor([float(rank)]), name=f"beside.{step}", op=hvd.Sum)
            train(model, optimizer, rank, range(step, step + 1))
            assert work is not None
            work.wait()
            sums.append(float(number) + float(hvd.synchronize(handle)))
        optimizer.close()
        return flat(model), sums
    finally:
        dist.destroy_process_group()


def without_torch_distributed(rank: int) -> torch.Tensor:
    model = net()
    optimizer = decentralize(model, sgd(model), algorithm="pd", period=2, topology="ring", overlap_steps=1)
    train(model, optimizer, rank, range(6))
    optimizer.close()
    return flat(model)


@pytest.mark.parametrize("n", [2, 4])
def test_horovod_and_torch_distributed_in_one_process(worlds: Worlds, n: int) -> None:
    port = reserve_port()
    alone = worlds[n].run(without_torch_distributed)
    for rank, (parameters, sums) in enumerate(worlds[n].run(beside_torch_distributed, n, port)):
        ranks = n * (n - 1) / 2
        assert sums == [2 * ranks + n * step for step in range(6)]
        assert torch.equal(parameters, alone[rank])


def in_process_sets(rank: int) -> tuple[torch.Tensor, str]:
    members = hvd.add_process_set([0, 2, 3])
    try:
        model, refused = net(), ""
        try:
            optimizer = decentralize(model, sgd(model), algorithm="pd", period=2, topology="ring", process_set=members)
        except ConfigError as error:
            refused = str(error)
        else:
            train(model, optimizer, rank, range(4))
            optimizer.consensus_()
        hvd.barrier()
        return flat(model), refused
    finally:
        hvd.remove_process_set(members)


def test_a_process_set_mixes_by_itself(worlds: Worlds) -> None:
    results = worlds[4].run(in_process_sets)
    assert results[1][1].startswith("process_set must include this rank")
    assert torch.equal(results[1][0], flat(net()))
    for rank in (2, 3):
        assert torch.equal(results[rank][0], results[0][0])
    assert not torch.equal(results[0][0], results[1][0])


def one_process_set_after_another(rank: int) -> list[int]:
    """What each set sums up. Horovod gives both the same id, and only rank 2 is in both."""
    sums, ids = [], set()
    for ranks in ([0, 2], [1, 2]):
        members = hvd.add_process_set(ranks)
        ids.add(members.process_set_id)
        if rank in ranks:
            items = HorovodTransport(members, timeout=20.0).gather(rank)
            sums.append(sum(item for item in items if isinstance(item, int)))
        hvd.barrier()
        hvd.remove_process_set(members)
    assert len(ids) == 1
    return sums


def test_a_process_set_in_the_place_of_a_removed_one(worlds: Worlds) -> None:
    assert worlds[4].run(one_process_set_after_another) == [[2], [3], [2, 3], []]


def stalled(rank: int) -> str:
    """Rank 1 joins the exchange only after rank 0 has given up."""
    transport = HorovodTransport(timeout=0.3, warn_after=0.1)
    buffers = {1 - rank: torch.zeros(8, dtype=torch.uint8)}
    message = ""
    if rank == 0:
        try:
            transport.post(buffers, buffers, round=5).wait()
        except PeerLost as error:
            message = str(error)
    hvd.allreduce(torch.zeros(1), name="rank 0 has given up")
    if rank == 1:
        transport.post(buffers, buffers, round=5).wait()
    hvd.barrier()
    return message


def test_stalled_peer_times_out(worlds: Worlds) -> None:
    message = worlds[2].run(stalled)[0]
    assert message == "rank 0: an exchange in round 5 failed: not all ranks took part within 0.3 s"


def with_sinks_and_timeout(rank: int) -> None:
    model = net()
    with mock.patch.object(horovod, "HorovodTransport", wraps=HorovodTransport) as transport:
        decentralize(model, sgd(model), algorithm="pd", timeout=17, sinks=[lambda record: None]).close()
    transport.assert_called_once_with(None, 17)


def test_timeout_reaches_the_transport_with_sinks(worlds: Worlds) -> None:
    worlds[2].run(with_sinks_and_timeout)


def out_of_step(rank: int) -> str:
    transport = HorovodTransport()
    sends = {1 - rank: torch.zeros(8, dtype=torch.uint8)}
    receives = {1 - rank: torch.zeros(8 + rank, dtype=torch.uint8)}
    try:
        transport.post(sends, receives, round=2).wait()
    except PeerLost as error:
        return str(error)
    return ""


def test_a_message_of_another_length_is_an_error(worlds: Worlds) -> None:
    fine, wrong = worlds[2].run(out_of_step)
    assert fine == ""
    assert wrong == "rank 1: an exchange in round 2 failed: the message of rank 0 has 8 bytes, expected 9"


def refusals(rank: int) -> list[str]:
    model = net()

    def without_transport() -> object:
        return PDSGDM(model.parameters(), lr=0.1)

    def on_horovods_optimizer() -> object:
        return decentralize(model, hvd.DistributedOptimizer(sgd(model), model.named_parameters()))

    def differently() -> object:
        return decentralize(model, sgd(model), algorithm="pd", period=2 + rank)

    def going_on() -> object:
        return decentralize(model, sgd(model), algorithm="onebit", on_peer_loss="continue")

    def twice() -> object:
        group: Any = "a group"
        return Decentralized(sgd(model), transport=HorovodTransport(), process_group=group, algorithm="onebit")

    messages = []
    for call in (without_transport, on_horovods_optimizer, differently, going_on, twice):
        with pytest.raises((ConfigError, Disagreement)) as caught:
            call()
        messages.append(str(caught.value))
    return messages


def test_errors_reach_all_ranks(worlds: Worlds) -> None:
    for messages in worlds[2].run(refusals):
        for message, begins in zip(
            messages,
            (
                "The launcher started 2 processes (HOROVOD_SIZE)",
                "optimizer must be a plain torch optimizer, got an hvd.DistributedOptimizer",
                "period must be the same on all ranks",
                'on_peer_loss="continue" requires ',
                "Only one of transport and process_group",
            ),
            strict=True,
        ):
            assert message.startswith(begins), message


def alone(rank: int) -> bool:
    model, plain = net(), net()
    train(model, decentralize(model, sgd(model), algorithm="pd", period=1), rank, range(5))
    train(plain, sgd(plain), rank, range(5))
    return torch.equal(flat(model), flat(plain))


def test_single_worker_is_base_optimizer(worlds: Worlds) -> None:
    assert worlds[1].run(alone) == [True]


def test_public_exports() -> None:
    assert all(hasattr(horovod, name) for name in horovod.__all__)
