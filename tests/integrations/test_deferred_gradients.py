"""On a long link, FSDP's units share their transfers, and the script sees the same bits as on a short one."""

import os
from contextlib import contextmanager
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.utils.checkpoint import checkpoint

from decent_opt.allreduce.sharded import fast_path, messages
from decent_opt.collectives.transfers import TransferQueue
from decent_opt.errors import DecentError
from decent_opt.testing import RankPool
from tests.helpers.long_link import link
from tests.integrations.engines import flat, launcher, mesh_of

LAYERS = 4
STEPS = 3
ENGINES = ["fsdp2", "hsdp", "fsdp1", "fsdp1 hybrid"]


class Model(nn.Sequential):
    """Its shards need padding, and some ranks have none of the head's."""

    def __init__(self, repeats):
        torch.manual_seed(0)
        super().__init__(*(nn.Linear(67, 67) for _ in range(LAYERS - 1)), nn.Linear(67, 1))
        self.repeats = repeats
        self.late_in_backward = lambda _: None

    def forward(self, x):
        first, *middle, head = self
        x = first(x)
        x.register_hook(self.late_in_backward)
        for layer in middle * self.repeats:
            # FSDP2 reduces a repeated unit each time, and FSDP1 does so under reentrant checkpointing.
            is_recomputed = self.repeats > 1 and isinstance(layer, fsdp.FullyShardedDataParallel)
            x = checkpoint(layer, x, use_reentrant=True) if is_recomputed else layer(x)
        return head(x)


def sharded(engine, model, reduce_dtype):
    mesh = mesh_of(dist.group.WORLD, (2, 2) if engine in ("hsdp", "fsdp1 hybrid") else (4,))
    if not engine.startswith("fsdp1"):
        for module in (*model, model):
            fsdp.fully_shard(module, mesh=mesh, mp_policy=fsdp.MixedPrecisionPolicy(reduce_dtype=reduce_dtype))
        return model
    return fsdp.FullyShardedDataParallel(
        model,
        sharding_strategy=fsdp.ShardingStrategy["HYBRID_SHARD" if mesh.ndim == 2 else "FULL_SHARD"],
        auto_wrap_policy=fsdp.wrap.ModuleWrapPolicy({nn.Linear}),
        mixed_precision=fsdp.MixedPrecision(reduce_dtype=reduce_dtype),
        device_id=torch.device("cpu"),
        device_mesh=mesh,
        use_orig_params=True,
    )


@contextmanager
def counted_transfers():
    with mock.patch.object(TransferQueue, "_start", autospec=True, side_effect=TransferQueue._start) as start:
        yield start


def train(engine, reduce_dtype=None, repeats=1, observe=None, **options):
    """Return all gradients that the script has seen, and the queue's transfers in the last backward pass."""
    seen = []
    with launcher(**options), mock.patch.object(fast_path, "STRICT_STEPS", 1):
        inner = Model(repeats)
        model = sharded(engine, inner, reduce_dtype)
        parameters = list(model.parameters())
        optimizer = torch.optim.SGD(parameters, 0.1, momentum=0.9)
        generator = torch.Generator().manual_seed(dist.get_rank())
        for step, batches in enumerate(torch.randn(STEPS, 2, 8, 67, generator=generator)):
            if observe is not None:
                observe(step, inner, lambda _: seen.append(flat(p.grad for p in parameters[-4:])))
            for batch in batches:
                loss = model(batch).square().mean()
                with counted_transfers() as transfers:
                    loss.backward()
            seen.append(flat(parameter.grad for parameter in parameters))
            optimizer.step()
            optimizer.zero_grad()
    return torch.cat(seen), transfers.call_count


def compare_links(rank, engine, max_bytes=2**25, **settings):
    with link(0):
        expected, _ = train(engine, **settings)
    with link(0.04, max_bytes):
        found, transfers = train(engine, **settings)
    assert torch.equal(found.view(torch.int32), expected.view(torch.int32))
    return transfers


@pytest.mark.parametrize("engine", ENGINES)
def test_all_units_share_one_transfer_and_are_divided_and_cast_as_by_fsdp(own_ranks, engine):
    assert own_ranks.run(partial(compare_links, reduce_dtype=torch.float16), 4, (engine,)) == [1] * 4


@pytest.mark.parametrize("engine", [pytest.param(engine, marks=pytest.mark.long) for engine in ENGINES])
@pytest.mark.parametrize(
    "settings",
    [
        {"micro_batches": 2, "reduce_dtype": torch.bfloat16},
        {"host_size": 1, "micro_batches": 2},
        {"lossless": True},
        {"algorithm": "sparse", "tau": 0.5, "warmup_steps": 1, "micro_batches": 2},
    ],
    ids=str,
)
def test_results_that_arrive_during_the_pass_change_no_bit(own_ranks, engine, settings):
    assert min(own_ranks.run(partial(compare_links, **settings), 4, (engine, 512))) > 1


def compare_spreads(rank):
    """Each of four hosts sends several batches, of which two begin in one section."""
    with mock.patch.multiple(messages, PIECE_ELEMENTS=600, QUANTIZED_PIECES=1):
        return compare_links(rank, "fsdp2", 512, algorithm="sparse", tau=0.25, host_size=1)


def test_sparse_spreads_the_slices_of_all_senders_together(own_ranks):
    assert min(own_ranks.run(compare_spreads, 4)) > 1


def test_ranks_without_a_shard_of_the_head_join_the_vote_of_sparse(own_ranks):
    assert own_ranks.run(partial(compare_links, algorithm="sparse", tau=0.5), 4, ("hsdp",)) == [2] * 4  # one per factor


@pytest.mark.parametrize("engine", ["fsdp2", "fsdp1"])
def test_a_unit_may_be_reduced_twice_in_a_pass(own_ranks, engine):
    assert min(own_ranks.run(partial(compare_links, repeats=2), 4, (engine,))) > 0


def backward_hook(first_step, ranks, step, model, read):
    if step == first_step and dist.get_rank() in ranks:
        model.late_in_backward = read


def late_parameter_hook_on_one_rank(step, model, read):
    if step == 2 and dist.get_rank() == 1:
        model[1].weight.register_post_accumulate_grad_hook(read)


@pytest.mark.parametrize("engine", ENGINES[:3])
@pytest.mark.parametrize(("first_step", "ranks"), [(0, [1]), (2, range(4))], ids=["one rank early", "all ranks late"])
def test_a_backward_hook_sees_complete_gradients(own_ranks, engine, first_step, ranks):
    own_ranks.run(partial(compare_links, observe=partial(backward_hook, first_step, ranks)), 4, (engine,))


def test_a_parameter_hook_on_one_rank_sees_complete_gradients(own_ranks):
    own_ranks.run(partial(compare_links, observe=late_parameter_hook_on_one_rank), 4, ("fsdp2",))


KEEP = {
    "gradient": lambda gradient: gradient,
    "local tensor": lambda gradient: getattr(gradient, "_local_tensor", gradient),
    "detached": lambda gradient: gradient.detach(),
    "view": lambda gradient: getattr(gradient, "_local_tensor", gradient).view(-1),
}


def read_kept_gradients(engine, keep, set_to_none):
    """Rank 1 keeps gradients after a first micro-batch, and its hook reads them. Return them, and the transfers."""
    seen = []
    kept = []
    with launcher(), mock.patch.object(fast_path, "STRICT_STEPS", 1):
        inner = Model(1)
        inner.late_in_backward = lambda _: seen.append(flat(kept)) if kept else None
        model = sharded(engine, inner, None)
        parameters = list(model.parameters())
        optimizer = torch.optim.SGD(parameters, 0.1)
        for step in range(STEPS):
            for micro_batch in range(2):
                with counted_transfers() as transfers:
                    model(torch.full((8, 67), dist.get_rank() + 1.0)).square().mean().backward()
                if keep and (step, micro_batch, dist.get_rank()) == (STEPS - 1 - (not set_to_none), 0, 1):
                    kept += [KEEP[keep](p.grad) for p in parameters[-4:] if p.grad is not None]
            optimizer.step()
            optimizer.zero_grad(set_to_none)
    return [values.tolist() for values in seen], transfers.call_count


def compare_kept_gradients(rank, engine):
    for keep, set_to_none in zip(KEEP, (False, False, True, False), strict=True):
        with link(0):
            expected, _ = read_kept_gradients(engine, keep, set_to_none)
        with link(0.04):
            assert read_kept_gradients(engine, keep, set_to_none)[0] == expected, keep
        assert bool(expected) == (rank == 1)
    with link(0.04):
        return read_kept_gradients(engine, None, set_to_none=False)[1]


@pytest.mark.parametrize("engine", ENGINES[:3])
def test_a_kept_gradient_is_complete_and_others_still_share_a_transfer(own_ranks, engine):
    assert own_ranks.run(compare_kept_gradients, 4, (engine,)) == [1] * 4


def test_one_micro_batch_allows_any_access(own_ranks):
    own_ranks.run(partial(compare_links, observe=partial(backward_hook, 2, [1]), micro_batches=1), 4, ("hsdp",))


def failed_pass(step, model, read):
    def fail(_):
        raise MemoryError

    if step == 1:
        with mock.patch.object(model, "late_in_backward", fail), pytest.raises(MemoryError):
            model(torch.ones(8, 67)).sum().backward()
        model.reset_iter_state()
        model.zero_grad()


@pytest.mark.skipif(not hasattr(fsdp.FSDPModule, "reset_iter_state"), reason="this torch cannot recover")
@pytest.mark.parametrize("engine", ["fsdp2", "hsdp"])
def test_units_share_their_transfer_again_after_a_failed_pass(own_ranks, engine):
    assert own_ranks.run(partial(compare_links, observe=failed_pass), 4, (engine,)) == [1] * 4


def announced_comparison(rank):
    with link(0.04), mock.patch.dict(os.environ, DECENT_OPT_COMPARE="1"), launcher() as output:
        model = sharded("hsdp", Model(1), None)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for _ in range(STEPS):
            model(torch.ones(8, 67)).sum().backward()
            optimizer.step()
    return output.getvalue()


def test_hsdp_is_compared_only_after_its_transfers_are_combined(own_ranks):
    assert "steps 29 to 35" in own_ranks.run(announced_comparison, 4)[0]


def late_access_on_one_host(rank, engine):
    with link(0.04), pytest.raises((DecentError, RuntimeError)) as error:
        train(engine, observe=partial(backward_hook, 2, [0, 1]), timeout=10)
    return str(error.value)


@pytest.mark.long
@pytest.mark.parametrize("engine", ["fsdp2", "hsdp"])
def test_a_late_access_on_some_ranks_names_the_option(engine):
    with RankPool(timeout=200) as pool:
        assert "Set micro_batches=1" in pool.run(late_access_on_one_host, 4, (engine,))[0]
