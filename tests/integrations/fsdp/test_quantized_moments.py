"""Checkpoints of local steps hold optimizer states that are tensor subclasses, such as torchao's low-bit moments."""

import threading
from unittest import mock

import pytest
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard

from decent_opt import checkpoint, decentralize
from decent_opt.checkpoint import parts
from decent_opt.checkpoint.storage import store
from decent_opt.optim import WEIGHT_LIKE_STATE
from decent_opt.replica.checksums import checksums, inner_tensors
from tests.integrations.fsdp.small_fsdp import two_by_two

aten = torch.ops.aten


class Codes(torch.Tensor):
    """Like torchao's moments, this stores integers and a scale, and can only be detached, moved and copied."""

    def __new__(cls, codes, scale):
        return torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32)

    def __init__(self, codes, scale):
        self.codes = codes
        self.scale = scale

    def __tensor_flatten__(self):
        return ["codes", "scale"], None

    @classmethod
    def __torch_dispatch__(cls, function, types, args=(), kwargs=None):
        if function in (aten.detach.default, aten._to_copy.default):
            return Codes(args[0].codes, args[0].scale)
        if function is aten.copy_.default and not isinstance(args[0], Codes):
            return args[0].copy_(args[1].codes * args[1].scale)
        if function is aten.view.default:
            return Codes(args[0].codes.view(args[1]), args[0].scale)
        if function is aten.is_pinned.default:
            return False
        raise NotImplementedError(function)


torch.serialization.add_safe_globals([Codes])


class CodedMomentum(torch.optim.Optimizer):
    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for parameter in self.param_groups[0]["params"]:
            momentum = torch.zeros(parameter.shape).copy_(self.state[parameter].get("exp_avg", 0.0))
            momentum = 0.9 * momentum + parameter.grad
            scale = momentum.abs().max().clamp(min=1e-12) / 127
            self.state[parameter]["exp_avg"] = Codes((momentum / scale).round().to(torch.int8), scale)
            parameter.sub_(momentum, alpha=self.param_groups[0]["lr"])


WEIGHT_LIKE_STATE["CodedMomentum"] = ()


def start(kind, is_sharded):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 128), nn.Tanh(), nn.Linear(128, 64))
    if is_sharded:
        fully_shard(model, mesh=two_by_two())
    base = CodedMomentum if kind == "stand-in" else getattr(pytest.importorskip("torchao.optim"), kind)
    options = {} if is_sharded else {"host_size": 2}
    return model, decentralize(model, base(model.parameters(), lr=0.003), algorithm="cpd", period=2, **options)


def train(rank, model, optimizer, steps):
    for step in steps:
        x = torch.randn(16, 64, generator=torch.Generator().manual_seed(100 * rank + step))
        (model(x) - x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def moments_of(optimizer):
    moments = [optimizer.state[parameter]["exp_avg"] for parameter in optimizer.param_groups[0]["params"]]
    return torch.cat([torch.zeros(moment.shape).copy_(moment).flatten() for moment in moments])


def resume(rank, folder, kind, is_sharded, exact):
    """Return the moments that were saved and those that were loaded."""
    with torch.compiler.set_stance("force_eager"):  # torchao would compile for a minute.
        model, optimizer = start(kind, is_sharded)
        train(rank, model, optimizer, range(3))
        checkpoint.save(folder, model=model, optimizer=optimizer, exact=exact)
        saved = moments_of(optimizer)
        optimizer.close()
        model, optimizer = start(kind, is_sharded)
        checkpoint.load(folder, model=model, optimizer=optimizer)
        loaded = moments_of(optimizer)
        train(rank, model, optimizer, range(3, 5))
        optimizer.close()
    return saved, loaded


@pytest.mark.parametrize("exact", [True, False])
@pytest.mark.parametrize("is_sharded", [True, False])
@pytest.mark.parametrize("kind", ["stand-in", "AdamW8bit", "AdamW4bit", "AdamWFp8"])
def test_quantized_moments_are_saved_and_loaded(ranks, tmp_path, kind, is_sharded, exact):
    if kind != "stand-in":
        pytest.importorskip("torchao.optim")
    results = ranks.run(resume, 4, (tmp_path, kind, is_sharded, exact))
    for rank, (saved, loaded) in enumerate(results):
        other = results[rank ^ 2][0]  # the same place on the other host
        assert not torch.equal(saved, other)
        assert torch.equal(loaded, saved if exact else (saved + other) / 2)


def continue_twice(rank, folder, kind, is_sharded):
    with torch.compiler.set_stance("force_eager"):
        weights = []
        for resumes in (False, True):
            model, optimizer = start(kind, is_sharded)
            if resumes:
                checkpoint.load(folder, model=model, optimizer=optimizer)
            else:
                train(rank, model, optimizer, range(3))
                may_write = threading.Event()
                with mock.patch.object(parts, "store", lambda *args: may_write.wait() and store(*args)):  # noqa: B023
                    future = checkpoint.async_save(folder, model=model, optimizer=optimizer)
                    train(rank, model, optimizer, range(3, 4))
                    may_write.set()
                    future.result()
            assert inner_tensors(optimizer.state[optimizer.param_groups[0]["params"][0]]["exp_avg"])
            train(rank, model, optimizer, range(3 if resumes else 4, 6))
            weights.append(torch.cat([p.detach().flatten() for p in optimizer.param_groups[0]["params"]]))
            optimizer.close()
    return weights


@pytest.mark.parametrize("is_sharded", [True, False])
@pytest.mark.parametrize("kind", ["stand-in", "AdamW8bit", "AdamW4bit", "AdamWFp8"])
def test_quantized_moments_stay_quantized_and_resume_exactly(ranks, tmp_path, kind, is_sharded):
    if kind != "stand-in":
        pytest.importorskip("torchao.optim")
    for straight, resumed in ranks.run(continue_twice, 4, (tmp_path, kind, is_sharded)):
        assert torch.equal(straight, resumed)


def load_in_other_layout(rank, folder, kind, was_sharded):
    with torch.compiler.set_stance("force_eager"):
        model, optimizer = start(kind, was_sharded)
        train(rank, model, optimizer, range(3))
        checkpoint.save(folder, model=model, optimizer=optimizer)
        saved = moments_of(optimizer)
        optimizer.close()
        model, optimizer = start(kind, not was_sharded)
        checkpoint.load(folder, model=model, optimizer=optimizer)
        optimizer.close()
        return saved.sum(), moments_of(optimizer).sum()


@pytest.mark.parametrize("was_sharded", [True, False])
def test_quantized_moments_are_resharded_and_averaged(ranks, tmp_path, was_sharded):
    saved, loaded = map(sum, zip(*ranks.run(load_in_other_layout, 4, (tmp_path, "stand-in", was_sharded)), strict=True))
    torch.testing.assert_close(loaded, saved * 2 if was_sharded else saved / 2)  # Two shards make a replica.


def test_a_checksum_covers_codes_and_scales():
    codes = torch.arange(8, dtype=torch.int8)
    variants = [(codes, 1.0), (codes.clone(), 1.0), (codes, 2.0), (codes.flip(0), 1.0)]
    found = checksums({str(i): Codes(one, torch.tensor(scale)) for i, (one, scale) in enumerate(variants)})
    assert found["0"] == found["1"]
    assert len(set(found.values())) == 3
