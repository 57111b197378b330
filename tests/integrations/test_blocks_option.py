"""`decentralize(algorithm="blocks")` with a plain module, DDP, hosts and HSDP."""

from __future__ import annotations

import copy
import pickle
from contextlib import closing
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from decent_opt import ConfigError, DecentConfig, Disagreement, checkpoint, decentralize
from decent_opt.sparsification import allreduce as blocks
from decent_opt.testing import run_ranks
from tests.helpers.training import flat
from tests.integrations.ddp.small_ddp import BUCKET, batch, net, train
from tests.reference.blocks import assert_matches, in_halves, simulate

STEPS = 6
LR = 0.1


def build(layout, momentum=0.0, **options):
    model = net()
    if layout == "hsdp":
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
        for module in (model.middle, model):
            fully_shard(module, mesh=mesh)
    elif layout != "plain":
        model = DistributedDataParallel(model, bucket_cap_mb=BUCKET)
        options["host_size"] = 2 if layout == "hosts" else 1
    return model, decentralize(model, torch.optim.SGD(model.parameters(), LR, momentum), **options)


def finish(model, optimizer, rank, steps):
    with closing(optimizer):
        train(model, optimizer, rank, steps)
    whole = (p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters())
    return torch.cat([p.detach().flatten() for p in whole])


def trained(rank, layout, options):
    model, optimizer = build(layout, algorithm="blocks", **options)
    return finish(model, optimizer, rank, range(STEPS)), optimizer.monitor.bytes_sent


def reference(layout, workers, options):
    model = net()
    split = {"hosts": in_halves, "hsdp": lambda parameter: parameter.chunk(2)}.get(layout)
    per_host = 1 if split is None else 2

    def loss_of(worker, step):
        return model(torch.cat([batch(per_host * worker + i, step) for i in range(per_host)])).square().mean()

    return simulate(model, loss_of, workers, STEPS, LR, split=split, **options)


@pytest.mark.parametrize(
    ("layout", "size", "workers", "options"),
    [
        ("plain", 3, 3, {"estimator": "unbiased"}),
        ("ddp", 3, 3, {"tau": 0.25}),
        ("hosts", 4, 2, {"estimator": "control_variate"}),
        ("hsdp", 4, 2, {}),
    ],
)
def test_matches_reference(ranks, layout, size, workers, options):
    weights, sent = zip(*ranks.run(trained, size, (layout, options)), strict=True)
    assert all(torch.equal(own, weights[0]) for own in weights)
    assert_matches(weights[0], reference(layout, workers, options))
    nominal = STEPS * workers * (workers - 1) * options.get("tau", 1 / workers) * weights[0].nbytes
    assert sum(sent) == pytest.approx(nominal, rel=0.02)  # Blocks are whole, and the last one is padded.


def test_warm_up_averages_exactly():
    (weights, _), *_ = run_ranks(trained, 3, "loopback", ("plain", {"warmup_steps": STEPS}))
    assert_matches(weights, reference("plain", 3, {"tau": 1.0}))


def check_resume(rank, layout, options, folder):
    model, optimizer = build(layout, 0.9, algorithm="blocks", tau=0.25, warmup_steps=1)
    train(model, optimizer, rank, range(3))
    checkpoint.save(folder, model=model, optimizer=optimizer)
    expected = finish(model, optimizer, rank, range(3, STEPS))
    model, optimizer = build(layout, 0.9, **options)
    checkpoint.load(folder, model=model, optimizer=optimizer)
    assert torch.equal(finish(model, optimizer, rank, range(3, STEPS)), expected)


@pytest.mark.parametrize("options", [{}, {"algorithm": "blocks"}], ids=str)
@pytest.mark.parametrize("layout", ["ddp", "hsdp"])
def test_resumes_bit_exactly_with_the_saved_options(ranks, tmp_path, layout, options):
    ranks.run(check_resume, 4, (layout, options, tmp_path))


def check_pickle(rank):
    model, optimizer = build("plain", algorithm="blocks", tau=0.25)
    train(model, optimizer, rank, range(3))
    copies = pickle.loads(pickle.dumps((model, optimizer)))
    assert "decent_blocks" not in optimizer.plain_state_dict()
    assert torch.equal(finish(model, optimizer, rank, range(3, STEPS)), finish(*copies, rank, range(3, STEPS)))


def test_pickle_keeps_the_error_feedback():
    run_ranks(check_pickle, 2, "loopback")


def resumed_from_rank_0(rank):
    model, optimizer = build("plain", algorithm="blocks", estimator="control_variate")
    finish(model, optimizer, rank, range(3))
    states = [model.state_dict(), optimizer.state_dict()]
    dist.broadcast_object_list(states)
    model, optimizer = build("plain", algorithm="blocks")
    model.load_state_dict(states[0])
    optimizer.load_state_dict(states[1])
    with mock.patch.object(blocks.logger, "warning") as warning:
        return finish(model, optimizer, rank, range(3, STEPS)), warning.call_count


def test_replicas_stay_identical_if_all_load_the_state_of_rank_0(ranks):
    weights, warnings = zip(*ranks.run(resumed_from_rank_0, 2), strict=True)
    assert torch.equal(*weights)
    assert warnings == (1, 0)


def check_overflow(rank):
    model, optimizer = build("plain", algorithm="blocks", tau=0.1)
    train(model, optimizer, rank, range(2))
    before = copy.deepcopy(optimizer.state_dict()["decent_blocks"]["memory"])
    for parameter in model.parameters():
        parameter.grad.view(-1)[-1] = torch.inf if rank == 1 else 0
    assert optimizer.clip_grad_norm_(model.parameters(), 1.0).isnan()
    torch.testing.assert_close(optimizer.state_dict()["decent_blocks"]["memory"], before, rtol=0, atol=0)
    assert flat(model).isfinite().all()


def test_overflow_reaches_all_ranks_but_not_the_residuals():
    run_ranks(check_overflow, 2, "loopback")


def check_disagreement(rank):
    with pytest.raises(Disagreement, match="tau"):
        build("plain", algorithm="blocks", tau=0.25 * (rank + 1))


def test_ranks_must_have_the_same_tau():
    run_ranks(check_disagreement, 2, "loopback")


@pytest.mark.parametrize(
    ("options", "field"),
    [
        ({"tau": 0}, "tau"),
        ({"tau": float("nan")}, "tau"),
        ({"estimator": "mean"}, "estimator"),
        ({"tau": 0.5, "period": 4}, "algorithm"),
        ({"tau": 0.5, "bits": 2}, "algorithm"),
        ({"algorithm": "pd", "estimator": "unbiased"}, "algorithm"),
    ],
)
def test_invalid_options_are_rejected(options, field):
    with pytest.raises(ConfigError, match=f"^{field} must"):
        DecentConfig(**{"algorithm": "blocks", **options})
