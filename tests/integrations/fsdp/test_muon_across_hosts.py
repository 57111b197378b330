"""torch's Muon on the DTensors of a model that spans hosts."""

import os
import sys
from functools import cache
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed import fsdp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard
from torch.distributed.tensor import Replicate, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

from decent_opt import decentralize
from decent_opt.allreduce.sharded import matrix_exchange
from decent_opt.config import DecentConfig
from decent_opt.integrations._internal.fsdp.allreduce import compress_as_sharded
from tests.helpers.combinations import quick
from tests.helpers.reports import fresh_reports
from tests.helpers.torch_features import needs_muon

pytestmark = needs_muon

ODD = (12, 21, 8, 2, 16, 12)  # uneven and empty shards
EVEN = (16, 32, 16, 32, 16)


@cache
def mesh_of(world, shape):
    return init_device_mesh("cpu", shape, mesh_dim_names=("outer", "inner")[-len(shape) :])


def whole_model(widths=ODD, seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(*map(nn.Linear, widths, widths[1:]))


def shard_with_mesh_dims(model, layout):
    mesh = mesh_of(dist.group.WORLD, (2, 2))
    has_tp = layout.endswith("TP first")
    for index, layer in enumerate(model):
        for name, parameter in list(layer.named_parameters()):
            outer = Shard(index % parameter.ndim) if has_tp else Replicate()
            setattr(layer, name, nn.Parameter(distribute_tensor(parameter.detach(), mesh, [outer, Replicate()])))
    dimensions = fsdp.DataParallelMeshDims(shard="inner" if has_tp else ("outer", "inner"))
    return fully_shard(model, mesh=mesh, dp_mesh_dims=dimensions)


def shard(model, layout="rows"):
    if layout.startswith("dp_mesh_dims"):
        return shard_with_mesh_dims(model, layout)
    shape = (2, 2) if layout.startswith(("HSDP", "TP", "submesh")) else (4,)
    mesh = mesh_of(dist.group.WORLD, (4, 1) if layout == "replicas" else shape)
    options = {}
    if layout.startswith("TP"):
        parallelize_module(model, mesh["inner"], {"0": ColwiseParallel(), "1": RowwiseParallel()})
    if layout == "columns":
        options["shard_placement_fn"] = lambda p: Shard(p.ndim - 1 if p.shape[-1] % 4 == 0 else 0)
    if layout == "offload":
        options["offload_policy"] = CPUOffloadPolicy(pin_memory=False)
    return fully_shard(model, mesh=mesh["outer"] if layout.startswith(("TP", "submesh")) else mesh, **options)


def compress(model, layout="rows", **options):
    hosts = {"host_size": {"HSDP across hosts": 1, "one host": 4}.get(layout, 2)}
    if "unequal" in layout:
        hosts = {"timeout": 93}  # Ranks remember their hosts for each timeout.
    with mock.patch.dict(os.environ, GROUP_RANK=str(dist.get_rank() // 3)):
        return compress_as_sharded(model, DecentConfig(algorithm="allreduce", **hosts, **options)).allreduce


def muon_of(model, **options):
    return torch.optim.Muon([layer.weight for layer in model], lr=0.02, **options)


def local(model):
    return torch.cat([parameter.detach().to_local().flatten() for parameter in model.parameters()])


def stepped(model, optimizer, prepare, widths=ODD):
    """Step with another model's weights as gradients, and leave one layer without any in the second step."""
    for step in range(3):
        for parameter, values in zip(
            model.parameters(), prepare(whole_model(widths, step + 1)).parameters(), strict=True
        ):
            parameter.grad = values.detach().to(parameter.dtype)
        if step == 1:
            model[1].zero_grad()
        optimizer.step()
    return model


def like_unsharded(rank, layout):
    mesh_of(dist.group.WORLD, (2, 2))
    if layout == "submesh" and rank % 2:
        return None
    options = {"nesterov": False, "adjust_lr_fn": "match_rms_adamw"} if layout == "columns" else {}
    reference_model = whole_model()
    stepped(reference_model, muon_of(reference_model, **options), lambda other: other)
    model = shard(whole_model(), layout)
    optimizer = muon_of(model, **options)
    compress(model, layout)
    with (
        mock.patch.object(matrix_exchange, "_BATCH_ELEMENTS", 1),
        fresh_reports(),
    ):
        stepped(model, optimizer, lambda other: shard(other, layout))
    # A step is about 1e-2. Vectorized loops round their last elements differently.
    torch.testing.assert_close(local(model), local(shard(reference_model, layout)), rtol=0, atol=1e-6)
    return local(model)


LAYOUTS = [
    "rows",
    "columns",
    "offload",
    "unequal",
    "submesh",
    "replicas",
    "HSDP",
    "HSDP across hosts",
    "TP",
    "TP unequal",
]


@pytest.mark.parametrize("layout", quick(["rows", "HSDP", "TP unequal"], LAYOUTS))
def test_muon_steps_as_on_unsharded_matrices(ranks, layout):
    shards = ranks.run(like_unsharded, 4, (layout,))
    if layout.startswith("HSDP"):
        assert all(torch.equal(shards[rank], shards[rank + 2]) for rank in range(2))


@pytest.mark.long
@pytest.mark.skipif(not hasattr(fsdp, "DataParallelMeshDims"), reason="needs a newer torch")
@pytest.mark.parametrize("layout", ["dp_mesh_dims, flattened", "dp_mesh_dims, TP first"])
def test_muon_follows_dp_mesh_dims(ranks, layout):
    # dp_mesh_dims compares meshes by identity, but DTensor's cache may return an equal mesh from an earlier test.
    ranks.release_groups()
    ranks.run(like_unsharded, 4, (layout,))


def beside_plain(rank, layout, dtype):
    found = []
    for compresses in (True, False):
        model = shard(whole_model(EVEN).to(dtype))
        if compresses:
            compress(model, layout)
        optimizer = muon_of(model, nesterov=False)
        with fresh_reports():
            stepped(model, optimizer, shard, EVEN)
        found.append(
            local(model) if layout == "one host" else optimizer.state[model[1].weight]["momentum_buffer"].to_local()
        )
    assert torch.equal(*found)


@pytest.mark.long
def test_muon_on_one_host_is_left_alone(ranks):
    ranks.run(beside_plain, 4, ("one host", torch.float32))


@pytest.mark.long
def test_a_bfloat16_momentum_is_normalized_only_if_torch_does_so(ranks):
    ranks.run(beside_plain, 4, ("rows", torch.bfloat16))


def train(model, optimizers, steps):
    for step in steps:
        x = torch.randn(32, EVEN[0], generator=torch.Generator().manual_seed(10 * step + dist.get_rank()))
        (model(x) - x).square().mean().backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()


def reported_bytes(rank, layout, host_size):
    totals = []
    for make in (muon_of, lambda model: torch.optim.SGD(model.parameters())):
        model = shard(whole_model(EVEN), layout)
        with fresh_reports():
            optimizer = decentralize(model, make(model), algorithm="allreduce", host_size=host_size)
            train(model, [optimizer], range(1))
            optimizer.close()
        assert optimizer.monitor.report.plain_sends_more == (make is muon_of)
        totals.append(optimizer.monitor.report._measurement.total.sent_bytes)
    return totals[0] - totals[1]


@pytest.mark.parametrize(("layout", "host_size", "bits"), [("rows", 2, 8), ("rows", 1, 6), ("HSDP", 2, 0)])
def test_the_report_counts_muons_bits_per_host(ranks, layout, host_size, bits):
    sent = ranks.run(reported_bytes, 4, (layout, host_size))
    assert 8 * sum(sent[:host_size]) == bits * sum(layer.weight.numel() for layer in whole_model(EVEN))


def resumed_without_us(rank, folder):
    updates = []
    for resumes in (False, True):
        model = shard(whole_model(EVEN, seed=resumes))
        optimizers = [muon_of(model), torch.optim.AdamW([layer.bias for layer in model])]
        if not resumes:
            compress(model, lossless=True, micro_batches=2)  # The step completes the held gradients.
            train(model, optimizers, range(2))
        weights, moments = get_state_dict(model, optimizers)
        (dcp.load if resumes else dcp.save)({"weights": weights, "moments": moments}, checkpoint_id=folder)
        set_state_dict(model, optimizers, model_state_dict=weights, optim_state_dict=moments)
        start = local(model)
        train(model, optimizers, [2])
        updates.append(local(model) - start)
    assert (updates[0] - updates[1]).norm() < 0.1 * updates[1].norm()  # the rounding of torch's sharded iteration


def test_muon_beside_adamw_resumes_without_decent_opt(ranks, tmp_path):
    ranks.run(resumed_without_us, 4, (tmp_path,))


def with_invalid_option(rank):
    model = shard(whole_model((4, 4)))
    compress(model)
    with pytest.raises(ValueError, match="less than 100"):
        stepped(model, muon_of(model, ns_steps=100), shard, (4, 4))


def test_invalid_options_also_raise_on_ranks_that_own_no_matrix(ranks):
    ranks.run(with_invalid_option, 4)


def count_probes(rank):
    model = shard(whole_model())
    compress(model)
    muon = sys.modules["torch.optim._muon"]
    with mock.patch.object(muon, "_zeropower_via_newtonschulz", wraps=muon._zeropower_via_newtonschulz) as iteration:
        stepped(model, muon_of(model, ns_coefficients=[3.0, -4.0, 2.0]), shard)
    return sum(call.args[0].numel() == 1 for call in iteration.call_args_list)


def test_the_iteration_is_probed_once(ranks):
    assert ranks.run(count_probes, 4) == [1] * 4


def compiled(rank):
    found = []
    for compiles in (False, True):
        model = shard(whole_model(EVEN))
        compress(model)
        optimizer = muon_of(model)
        if compiles:
            optimizer.step = torch.compile(optimizer.step, backend="eager")
        train(model, [optimizer], range(3))
        found.append(local(model))
    assert torch.equal(*found)


@pytest.mark.long
def test_muons_step_may_be_compiled(ranks):
    ranks.run(compiled, 4)
