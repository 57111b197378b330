"""`sparse` trains on CUDA with every engine, without a race, and replicas wait for the GPU only to look."""

from collections import Counter
from functools import partial
from typing import NamedTuple
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from emulated_gpu.checks import counted
from torch import Tensor, nn
from torch.distributed import fsdp
from torch.distributed.fsdp.sharded_grad_scaler import ShardedGradScaler
from torch.distributed.fsdp.wrap import ModuleWrapPolicy

from decent_opt.sparse.auto_share import AutoShare
from decent_opt.sparse.carry import Carry
from decent_opt.sparse.late_transfers import LateTransfers
from decent_opt.sparse.usage import GradientUsage
from decent_opt.testing import _clear_dtensor_cache
from tests.gpu.frameworks import flat, launched, on_hosts
from tests.helpers.slow_link import link
from tests.integrations.deepspeed import small_deepspeed

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(600)]
long = pytest.mark.long

WIDTH = 64  # Half of a quarter of a matrix is still quantized.
STEPS = 5  # The last two are on the fast path, and have both turns.
TWO_RANKS = (0, 1)
FOUR_RANKS = (0, 0, 1, 1)


class Run(NamedTuple):
    masters: Tensor  # before the first step and after each
    syncs: Counter[str]  # of the last two steps
    has_carried: bool

    @property
    def moved_share(self):
        return float((self.masters[-1] != self.masters[-2]).float().mean())

    @property
    def update(self):
        return self.masters[-1] - self.masters[0]


def record(take_step, masters, steps=STEPS):
    """Train without waiting for the GPU between the steps, which would hide races."""
    carried = []

    def exchange_(*arguments, plain=Carry.exchange_):
        plain(*arguments)
        carried.append(any(sums.filled for sums in arguments[0]._sums.values()))

    def add(*arguments, plain=LateTransfers.add):
        plain(*arguments)
        carried.append(True)

    def snapshot():
        return [flat([master]) for master in masters]

    history = [snapshot()]
    syncs = []
    with mock.patch.object(Carry, "exchange_", exchange_), mock.patch.object(LateTransfers, "add", add):
        for step in range(steps):
            with counted(all_threads=True) as counts:
                take_step(step)
            # The threads that send slices and ZeRO-2's messages do not block training.
            syncs.append(Counter({call: count for call, count in counts.syncs.items() if "message_thread" not in call}))
            history.append(snapshot())
    rows = [flat(part.cpu() for part in parts) for parts in history]
    return Run(torch.stack(rows), syncs[-2] + syncs[-1], any(carried))


def beside_the_default(train, added_syncs=0):
    default = launched(train, algorithm="allreduce")
    sparse = launched(train, algorithm="sparse", tau=0.5)
    assert sparse.has_carried
    assert sparse.syncs.total() <= default.syncs.total() + added_syncs, sparse.syncs - default.syncs
    # At least half of an owner's weights have not moved yet. Unrelated updates would give 0.
    assert torch.cosine_similarity(sparse.update, default.update, dim=0) > 0.4
    return sparse


# -- torch and DeepSpeed -------------------------------------------------------------------------------------------


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH))


def micro_batches(dtype=torch.float32):
    return torch.randn(2, 8, WIDTH, generator=torch.Generator().manual_seed(dist.get_rank())).to("cuda", dtype)


def sgd(model, **options):
    """Unlike Adam's, its first updates have no ties, and reveal a wrong loss scale."""
    return torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9, **options)


def ddp(dtype):
    return nn.parallel.DistributedDataParallel(network().cuda(), bucket_cap_mb=0.01)


def fsdp2(dtype, **options):
    model = network()
    for module in (*model, model):
        fsdp.fully_shard(module, mp_policy=fsdp.MixedPrecisionPolicy(dtype, torch.float32), **options)
    return model


def hsdp(dtype):
    _clear_dtensor_cache()  # It would return the equal mesh of the previous run.
    return fsdp2(dtype, mesh=dist.init_device_mesh("cuda", (2, 2), mesh_dim_names=("replicas", "shards")))


def fsdp1(dtype):
    options = {"auto_wrap_policy": ModuleWrapPolicy({nn.Linear}), "mixed_precision": fsdp.MixedPrecision(dtype)}
    return fsdp.FullyShardedDataParallel(network(), device_id=0, **options)


def with_torch(wrap, micro_batch_count=2):
    model = wrap(torch.bfloat16)
    optimizer = sgd(model)
    inputs = micro_batches()[:micro_batch_count]

    def take_step(step):
        for x in inputs:
            model(x).float().square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    return record(take_step, list(model.parameters()))


def with_zero(stage, offloads=False):
    import deepspeed

    small_deepspeed.ready()
    zero = {"stage": stage, "overlap_comm": True, "reduce_bucket_size": WIDTH**2 + WIDTH}
    zero |= {"stage3_param_persistence_threshold": WIDTH, "stage3_max_reuse_distance": 0}
    if offloads:
        zero["offload_optimizer"] = {"device": "cpu", "pin_memory": True}
    config = {
        "train_micro_batch_size_per_gpu": 8,
        "gradient_accumulation_steps": 2,
        "bf16": {"enabled": True},
        "zero_allow_untested_optimizer": True,
        "zero_force_ds_cpu_optimizer": False,
        "zero_optimization": zero,
    }
    model = network()
    engine, optimizer, *_ = deepspeed.initialize(model=model, optimizer=sgd(model), config=config)
    inputs = micro_batches(torch.bfloat16)

    def take_step(step):
        for x in inputs:
            engine.backward(engine(x).float().square().mean())
            engine.step()

    masters = optimizer.fp32_partitioned_groups_flat if stage == 3 else optimizer.single_partition_of_fp32_groups
    return record(take_step, masters)


SHARDED = {
    "fsdp2": partial(with_torch, fsdp2),
    "fsdp2-offload": partial(with_torch, partial(fsdp2, offload_policy=fsdp.CPUOffloadPolicy())),
    "fsdp1": partial(with_torch, fsdp1),
    "zero2": partial(with_zero, 2),
    "zero3": partial(with_zero, 3),
    "zero2-offload": partial(with_zero, 2, offloads=True),
    "zero3-offload": partial(with_zero, 3, offloads=True),
}


@pytest.mark.parametrize(
    ("engine", "hosts", "kernels"),
    [
        ("fsdp2", TWO_RANKS, "default"),
        pytest.param("fsdp2", TWO_RANKS, "triton", marks=long),
        pytest.param("zero3", FOUR_RANKS, "default", marks=long),
        pytest.param("fsdp2", FOUR_RANKS, "default", marks=long),
        *(pytest.param(engine, TWO_RANKS, "default", marks=long) for engine in SHARDED if engine != "fsdp2"),
    ],
    ids=str,
)
def test_owners_move_a_tenth_of_their_weights(ranks, engine, hosts, kernels):
    for run in on_hosts(ranks, partial(beside_the_default, SHARDED[engine]), hosts, kernels=kernels):
        assert run.moved_share == pytest.approx(0.1, abs=0.03)  # the error of a sampled threshold


@pytest.mark.parametrize(
    ("wrap", "hosts"),
    [
        (ddp, TWO_RANKS),
        *(pytest.param(*case, marks=long) for case in [(ddp, (0, 1, 2)), (ddp, FOUR_RANKS), (hsdp, FOUR_RANKS)]),
    ],
)
def test_replicas_stay_bit_identical(ranks, wrap, hosts):
    looks = 2 if wrap is hsdp else 1  # FSDP's units are looked at one by one in its first steps.
    runs = on_hosts(ranks, partial(beside_the_default, partial(with_torch, wrap, 1), 2 * looks), hosts)
    assert torch.equal(runs[0].masters, runs[hosts.index(1)].masters)


def returns_to_whole_gradients():
    periods = [1, 2, 2, 2, 1, 1, 1, 2, 2, 1, 1, 1, 1, 1]

    def train():
        model = ddp(torch.float32)
        optimizer = sgd(model)
        x = micro_batches()[0]

        def take_step(step):
            with mock.patch.object(AutoShare, "choose", return_value=periods[step]):
                model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()

        return record(take_step, list(model.parameters()), len(periods))

    default = launched(train, algorithm="allreduce")
    sparse = launched(train, algorithm="sparse")
    assert sparse.has_carried
    assert sparse.syncs.total() <= default.syncs.total(), sparse.syncs - default.syncs
    return sparse.masters


def test_replicas_stay_identical_and_do_not_wait_after_a_return_to_whole_gradients(ranks):
    assert torch.equal(*on_hosts(ranks, returns_to_whole_gradients, TWO_RANKS))


def spreads_without_waiting(train):
    half = launched(train, algorithm="sparse", tau=0.5)
    quarter = launched(train, algorithm="sparse", tau=0.25)
    assert quarter.syncs.total() <= half.syncs.total(), quarter.syncs - half.syncs
    assert torch.cosine_similarity(quarter.update, half.update, dim=0) > 0.8


@pytest.mark.parametrize("engine", ["fsdp2", *(pytest.param(name, marks=long) for name in ("fsdp1", "zero2", "zero3"))])
def test_owners_spread_slices_without_waiting_for_the_gpu(ranks, engine):
    on_hosts(ranks, partial(spreads_without_waiting, SHARDED[engine]), TWO_RANKS)


# -- float16 -------------------------------------------------------------------------------------------------------

OVERFLOW = 3  # the step in which one rank's loss is infinite


def with_scaler(wrap, is_fused, **scaling):
    model = wrap(torch.float16)
    optimizer = sgd(model, fused=is_fused)
    scaler = (ShardedGradScaler if wrap is fsdp1 else torch.amp.GradScaler)(init_scale=256.0, **scaling)
    inputs = micro_batches()

    def take_step(step):
        with torch.autocast("cuda", torch.float16):
            loss = model(inputs[0]).float().square().mean()
        scaler.scale(loss * (torch.inf if (step, dist.get_rank()) == (OVERFLOW, 1) else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()

    return record(take_step, list(model.parameters()), steps=8)


def with_two_loss_scales(wrap, is_fused):
    train = partial(with_scaler, wrap, is_fused)
    # A fused optimizer skips its step on the GPU, and the host must learn of that in each step.
    steady = beside_the_default(train, added_syncs=2 * is_fused + 2 * (wrap is ddp))
    return steady, launched(partial(train, growth_interval=1), algorithm="sparse", tau=0.5)


@pytest.mark.parametrize(
    ("wrap", "is_fused"),
    [(ddp, False), *(pytest.param(*case, marks=long) for case in [(ddp, True), (fsdp2, False), (fsdp1, False)])],
)
def test_an_overflow_costs_one_step_and_the_carry_follows_the_loss_scale(ranks, wrap, is_fused):
    for steady, growing in on_hosts(ranks, partial(with_two_loss_scales, wrap, is_fused)):
        for run in (steady, growing):
            assert [step for step, update in enumerate(run.masters.diff(dim=0)) if not update.any()] == [OVERFLOW]
        # The quantizer's noise differs. A carry at the previous scale would lose an eighth to a quarter.
        assert float(growing.update.norm() / steady.update.norm()) == pytest.approx(1, abs=0.03)


# -- Megatron ------------------------------------------------------------------------------------------------------


def megatron_shards(model, optimizer):
    """Yield each parameter, the part of it that this rank updates, and the master weights of that part."""
    (inner,) = optimizer.chained_optimizers
    offloaded = getattr(inner.optimizer, "param_to_inner_param", {})
    if not model.ddp_config.use_distributed_optimizer:
        yield from ((parameter, parameter.detach(), parameter.main_param) for parameter in model.parameters())
        return
    for parameter, (group, index) in inner.model_param_group_index_map.items():
        span = inner._get_model_param_range_map(parameter)["param"]
        master = inner.optimizer.param_groups[group]["params"][index]
        yield parameter, parameter.detach().view(-1)[span.start : span.end], offloaded.get(master, master)


def gets_whole_updates(parameter, model):
    """Return whether another pipeline stage or tensor-parallel rank has a copy, which must stay equal."""
    is_duplicated = model.tp_group.size() > 1 and not getattr(parameter, "tensor_model_parallel", False)
    return is_duplicated or getattr(parameter, "shared_embedding", False)


def with_megatron(settings, copies):
    """Train, and store the weights in `copies`, under keys that are equal on all ranks that share them."""
    from tests.programs import megatron_training as script

    with torch._dynamo.config.patch(disable=True), torch.compiler.set_stance("force_eager"):
        # This check fails without Transformer Engine, which the offloading optimizer does not need.
        with mock.patch("megatron.core.optimizer.optimizer_config.is_te_min_version", return_value=False):
            model, optimizer = script.build(script.Job(**settings))
        shards = list(megatron_shards(model, optimizer))
        masters = [master for parameter, _, master in shards if not gets_whole_updates(parameter, model)]
        run = record(partial(script.take_step, model, optimizer), masters)
    if model.ddp_config.overlap_param_gather:
        model.disable_forward_pre_hook()  # It gathers the last step's weights.
    for _, weights, master in shards:
        assert torch.equal(weights.cpu(), master.cpu().bfloat16())

    stage = script.parallel_state.get_pipeline_model_parallel_rank()
    part = script.parallel_state.get_tensor_model_parallel_rank()
    for name, parameter in model.named_parameters():
        is_split = getattr(parameter, "tensor_model_parallel", False)
        copies[stage, name, part if is_split else None] = parameter.detach().cpu()
    copies["tied", part] = model.module.module.shared_embedding_or_output_weight().detach().cpu()
    script.parallel_state.destroy_model_parallel()
    return run


def megatron_beside_the_default(settings):
    copies = {}
    looks = 0 if settings.get("is_sharded", True) else 2
    return beside_the_default(partial(with_megatron, settings, copies), looks), copies


OFFLOAD = {"optimizer_cpu_offload": True, "optimizer_offload_fraction": 0.5, "use_precision_aware_optimizer": True}
OVERLAPPED_OFFLOAD = OFFLOAD | {"overlap_cpu_optimizer_d2h_h2d": True}


@pytest.mark.parametrize(
    ("settings", "hosts"),
    [
        pytest.param({"overlaps": True}, TWO_RANKS, id="sharded"),
        pytest.param({"is_sharded": False}, TWO_RANKS, id="replicated", marks=long),
        pytest.param({"optimizer": OFFLOAD}, TWO_RANKS, id="offload", marks=long),
        pytest.param({"optimizer": OVERLAPPED_OFFLOAD}, TWO_RANKS, id="overlapped offload", marks=long),
        pytest.param({"tensor": 2, "overlaps": True}, FOUR_RANKS, id="tensor", marks=long),
        pytest.param({"pipeline": 2, "overlaps": True}, (0, 1, 0, 1), id="pipeline", marks=long),
    ],
)
def test_megatron_publishes_its_master_weights_and_copies_stay_equal(ranks, settings, hosts):
    first = {}
    for run, copies in on_hosts(ranks, partial(megatron_beside_the_default, settings), hosts):
        assert run.moved_share == pytest.approx(0.1 if settings.get("is_sharded", True) else 1, abs=0.03)
        for key, weights in copies.items():
            assert torch.equal(first.setdefault(key, weights), weights), key


@pytest.mark.parametrize("may_synchronize", [False, True])
def test_zeros_count_as_a_discard_only_where_the_host_may_wait_but_none_always_does(may_synchronize):
    parameter = torch.ones(4, device="cuda", requires_grad=True)
    found = []
    for gradient in (torch.ones_like(parameter), torch.zeros_like(parameter), None):
        parameter.grad = gradient
        usage = GradientUsage()
        usage.begin_exchange()
        usage.may_be_cleared = True
        usage.may_synchronize = may_synchronize
        usage.begin_backward([parameter])
        found.append(usage.has_discarded)
    assert found == [False, may_synchronize, True]


def fits_its_share(wrap):
    def train():
        model = wrap(torch.bfloat16)
        optimizer = torch.optim.AdamW(model.parameters(), torch.tensor(1e-4, device="cuda"), fused=True)
        x = micro_batches()[0]

        def take_step(step):
            model(x).float().square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()

        return record(take_step, list(model.parameters()), steps=12)

    with link(transfer=9.0):
        fixed = launched(train, algorithm="sparse", tau=0.5)
        fitted = launched(train, algorithm="sparse")
    assert fitted.has_carried == fixed.has_carried
    assert fitted.syncs.total() <= fixed.syncs.total(), fitted.syncs - fixed.syncs


@pytest.mark.parametrize("wrap", [fsdp2, pytest.param(ddp, marks=long)])
def test_the_preset_waits_for_the_gpu_only_when_it_measures(ranks, wrap):
    on_hosts(ranks, partial(fits_its_share, wrap), TWO_RANKS)


def test_a_rank_that_sends_no_gradients_probes_the_link_on_its_gpu(ranks):
    on_hosts(ranks, partial(fits_its_share, fsdp2), (0, 0, 1))
