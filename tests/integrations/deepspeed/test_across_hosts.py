"""ZeRO engines that are sharded across hosts, compared with the same script without decent-opt."""

import contextlib
import io
from datetime import timedelta
from importlib.metadata import version
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decent_opt import ConfigError
from decent_opt.allreduce.sharded import fast_path
from decent_opt.allreduce.sharded.group import ShardGroup, _groups
from decent_opt.allreduce.sharded.host import Host
from decent_opt.allreduce.sharded.outbox import Outbox
from decent_opt.errors import Disagreement
from decent_opt.integrations._internal.deepspeed.sharded import adapter
from decent_opt.monitoring import announcements
from tests.helpers.native_path import native_path, natively
from tests.helpers.reports import fresh_reports
from tests.integrations.deepspeed import small_deepspeed as small
from tests.integrations.deepspeed.sharded_engines import BF16, build, deepspeed, masters
from tests.integrations.deepspeed.training import Model, train
from tests.integrations.engine_scripts import ROUNDING, WINDOWS, matches_plain
from tests.integrations.engines import Zero

pytestmark = pytest.mark.timeout(300)
long = pytest.mark.long
recent = pytest.mark.skipif(version("deepspeed").startswith("0.18."), reason="needs a newer DeepSpeed")

WIDE = BF16 | {"data_types": {"grad_accum_dtype": "fp32"}}
OFFLOAD = {"offload_optimizer": {"device": "cpu"}}
LOSSLESS = {"lossless": True}


def compare(rank, script, stage, options, zero, settings, tolerance):
    """Check the update and whatever the script returns, and return the bytes of each step."""
    found = []
    for chosen in (None, options):
        engine = build(stage, chosen, zero, **settings)
        start = masters(engine)
        found.append([*(script(engine, rank) or ()), masters(engine) - start])
    for expected, actual in zip(*found, strict=True):
        assert (actual - expected).norm() <= tolerance * expected.norm()
    return [sum(record.bytes_sent.values()) for record in engine.decent.monitor.records]


def editing(engine, rank):
    model = engine.module
    edited = model.head.weight, model.optional.weight

    def edit(*_):
        for weight in edited:
            getattr(weight, "ds_tensor", weight).data.mul_(1.02)

    train(engine, rank, range(1))
    if rank == 2:
        edit()
    train(engine, rank, range(1, 2))
    with deepspeed.zero.GatheredParameters(model.parameters(), modifier_rank=0):
        if rank == 0:
            model.load_state_dict(Model(seed=1).state_dict())
    model.embedding.register_forward_hook(edit)
    train(engine, rank, range(2, 4))
    return [small.weights(engine)]


def only_the_all_gather(rank, stage, zero):
    with mock.patch.multiple(adapter, Stage2Gradients=mock.DEFAULT, Stage3Gradients=mock.DEFAULT):
        return compare(rank, editing, stage, {}, zero, BF16 | {"gradient_accumulation_steps": 1}, tolerance=0)


@pytest.mark.parametrize(
    ("world", "stage", "zero"),
    [
        (4, 1, {}),
        (4, 2, {}),
        (4, 3, {"stage3_prefetch_bucket_size": 0}),  # An edit would race with gloo's asynchronous prefetch.
        pytest.param(3, 2, OFFLOAD, marks=long),
        pytest.param(3, 3, {"stage3_prefetch_bucket_size": 0, "offload_param": {"device": "cpu"}}, marks=long),
    ],
    ids=str,
)
def test_with_only_the_all_gather_training_is_bit_identical(deepspeed_ranks, world, stage, zero):
    assert all(min(sent) > 0 for sent in deepspeed_ranks.run(only_the_all_gather, world, (stage, zero)))


def on_the_fast_path(rank, zero):
    zero = {"stage3_param_persistence_threshold": 0, **zero}  # Persistent parameters are gathered in the step.
    zero["stage3_prefetch_bucket_size"] = 1000  # or the forward pass would prefetch the whole backward pass
    settings = BF16 | {"gradient_accumulation_steps": 2}
    with mock.patch.object(fast_path, "STRICT_STEPS", 2):
        strict = build(3, {"strict_cache": True}, zero, **settings)
        train(strict, rank, range(4))
        fast = build(3, {}, zero, **settings)
        train(fast, rank, range(2))
        with mock.patch.object(ShardGroup, "exchange_checksums", side_effect=AssertionError):
            train(fast, rank, range(2, 4))
        assert torch.equal(masters(fast), masters(strict))
        # DeepSpeed 0.18 prefetches so far ahead that the backward pass would gather nothing after the edit.
        fast = build(3, {}, zero | {"stage3_prefetch_bucket_size": 0}, **settings)
        train(fast, rank, range(3))
        loss = fast(rank, 0)
        for parameter in fast.module.parameters():
            parameter.ds_tensor.add_(rank == 1)
        with pytest.raises(Disagreement, match="Set strict_cache=True"):
            fast.backward(loss)


@pytest.mark.parametrize("zero", [{}, pytest.param({"offload_param": {"device": "cpu"}}, marks=long)], ids=str)
def test_the_fast_path_is_bit_identical_and_guards_against_late_edits(deepspeed_ranks, zero):
    deepspeed_ranks.run(on_the_fast_path, 4, (zero,))


def strict_steps(rank, accumulation, threshold, calls_loss_backward):
    """Return whether each forward pass has compared the weights at an all-gather."""
    zero = {"stage3_param_persistence_threshold": threshold}
    engine = build(3, {}, zero, gradient_accumulation_steps=accumulation, **BF16)
    backward = torch.Tensor.backward if calls_loss_backward else engine.backward
    plain = ShardGroup.exchange_checksums
    found = []
    with mock.patch.object(fast_path, "STRICT_STEPS", 4):
        for micro_step in range(5 * accumulation):
            with mock.patch.object(ShardGroup, "exchange_checksums", autospec=True, side_effect=plain) as compared:
                loss = engine(rank, micro_step)
            found.append(compared.called)
            backward(loss)
            engine.step()
    return found


@pytest.mark.parametrize(
    "case", [(2, 400, False), (3, 0, False), (1, 400, False), pytest.param((2, 400, True), marks=recent)], ids=str
)
def test_the_strict_steps_are_optimizer_steps(deepspeed_ranks, case):
    accumulation = case[0]
    assert deepspeed_ranks.run(strict_steps, 4, case)[0] == [True] * 4 * accumulation + [False] * accumulation


def connected_groups(rank, stage):
    """Return whether each group that a run has connected has its own connections for the devices' tensors."""
    from deepspeed.utils import groups

    small.ready()
    clone = dist.new_group(timeout=timedelta(minutes=7))  # Under the Trainer, its timeout differs from the world's.
    with mock.patch.dict(_groups, clear=True), mock.patch.object(groups, "_WORLD_GROUP", clone):
        train(build(stage, {}), rank, range(1))
        return ["weights" in vars(connected) for connected in _groups[dist.group.WORLD].values()]


@pytest.mark.parametrize("stage", [2, 3])
def test_no_communicator_is_connected_in_vain(deepspeed_ranks, stage):
    assert deepspeed_ranks.run(connected_groups, 4, (stage,))[0] == [True]


def sent_before_the_first_layer(rank):
    engine = build(2, {}, gradient_accumulation_steps=2)
    counts = []
    with mock.patch.object(Outbox, "send", autospec=True, side_effect=Outbox.send) as send:
        engine.module.embedding.weight.register_hook(lambda _: counts.append(send.call_count))
        train(engine, rank, range(1))
    return counts


def test_stage_2_sends_during_the_last_backward_pass(deepspeed_ranks):
    first, last = deepspeed_ranks.run(sent_before_the_first_layer, 2)[0]
    assert first == 0 < last


@pytest.mark.parametrize(
    ("world", "stage", "zero", "settings"),
    [
        (4, 2, OFFLOAD, {}),
        pytest.param(4, 3, OFFLOAD, {}, marks=[long, recent]),
        pytest.param(4, 1, OFFLOAD, {}, marks=long),
        pytest.param(4, 1, {}, WIDE, marks=[long, recent]),
        pytest.param(4, 1, OFFLOAD, WIDE, marks=[long, recent]),
        pytest.param(4, 2, {}, WIDE, marks=[long, recent]),
        pytest.param(4, 2, OFFLOAD, WIDE, marks=[long, recent]),
        pytest.param(4, 2, {"reduce_scatter": False, "overlap_comm": True}, {}, marks=long),
        pytest.param(4, 2, {"contiguous_gradients": False}, {}, marks=long),
        pytest.param(4, 3, {"reduce_scatter": False}, {"gradient_predivide_factor": 2.0}, marks=long),
        (3, 2, {"round_robin_gradients": True}, {}),
        pytest.param(3, 3, {}, WIDE, marks=long),
    ],
    ids=str,
)
def test_held_gradients_are_neither_lost_nor_counted_twice(deepspeed_ranks, world, stage, zero, settings):
    driver = Zero(stage=stage, zero=zero, settings=settings, host_size=2 if world == 4 else 1)
    tolerance = 0.03 if "bf16" in settings else ROUNDING  # A micro-batch of one host would be 0.3.
    deepspeed_ranks.run(matches_plain, world, (driver, WINDOWS, tolerance))


def overflowing(engine, rank):
    for micro in range(6):
        engine.backward(engine(rank, micro, optional=micro != 2) * (1e9 if (micro, rank) == (0, 3) else 1))
        engine.step()
    assert engine.skipped_steps == 1


@pytest.mark.parametrize(("stage", "zero"), [(2, {}), (3, {}), pytest.param(2, OFFLOAD, marks=long)], ids=str)
def test_a_held_overflow_skips_one_step(deepspeed_ranks, stage, zero):
    settings = {"fp16": {"enabled": True, "initial_scale_power": 8}}
    deepspeed_ranks.run(compare, 4, (overflowing, stage, {}, zero, settings, 0.1))  # the quantizer's error


@pytest.mark.parametrize("stage", [pytest.param(1, marks=long), 2, 3])
def test_held_gradients_and_overflows_on_the_native_path(deepspeed_ranks, stage):
    deepspeed_ranks.run(natively, 4, (matches_plain, Zero(stage=stage), WINDOWS))
    settings = {"fp16": {"enabled": True, "initial_scale_power": 8}}
    deepspeed_ranks.run(natively, 4, (compare, overflowing, stage, {}, {}, settings, 0.1))


def unmanaged(engine, rank):
    for micro in range(4):
        engine.backward(engine(rank, micro))
        if micro % 2:
            engine.step()


@long
@recent
@pytest.mark.parametrize(("stage", "zero"), [(2, {}), (2, OFFLOAD), (3, OFFLOAD)], ids=str)
def test_gradients_are_completed_without_a_boundary(deepspeed_ranks, stage, zero):
    deepspeed_ranks.run(compare, 4, (unmanaged, stage, LOSSLESS, zero, {"managed_gradient_accumulation": False}, 0.01))


def without_holding(rank, stage):
    sent = []
    for micro_batches in (1, 3):
        engine = build(stage, {"micro_batches": 1}, gradient_accumulation_steps=micro_batches)
        for group in engine.optimizer.param_groups:
            group["lr"] = 0.0  # so that only gradients are sent
        train(engine, rank, range(2))
        sent.append(sum(engine.decent.monitor.records[-1].bytes_sent.values()))
    assert 0 < sent[1] == pytest.approx(3 * sent[0], rel=0.2)  # The rest is checksums.
    with pytest.raises(ConfigError, match=r"micro_batches must be unset, 1 or .* \(3\), got 2"):
        build(stage, {"micro_batches": 2})


@pytest.mark.parametrize("stage", [2, 3])
def test_with_micro_batches_of_1_gradients_cross_in_every_pass(deepspeed_ranks, stage):
    deepspeed_ranks.run(without_holding, 2, (stage,))


@torch.no_grad()
def reference_model(rank):
    expected = build(3, None, trains=False, **BF16)(rank, 0)
    engine = build(3, {}, trains=False, **BF16)
    sent = []
    for context in (contextlib.nullcontext(), deepspeed.zero.GatheredParameters(engine.module.parameters())):
        with context:
            assert torch.equal(engine(rank, 0), expected)
        costs = engine.decent.allreduce.meter.end_step()
        assert costs.other_plain_bytes > 0
        sent.append(sum(costs.traffic.sent.values()))
    assert sent[1] < 0.05 * sent[0]  # only checksums


def test_a_reference_model_crosses_once(deepspeed_ranks):
    deepspeed_ranks.run(reference_model, 2)


def reported(rank, stage, zero):
    with fresh_reports(), contextlib.redirect_stderr(io.StringIO()) as output:
        engine = build(stage, {}, zero)
        announcements.announce_when_counted("announced", "allreduce", None)
        train(engine, rank, range(4))
        engine.decent.close()
    return output.getvalue()


@pytest.mark.parametrize(
    ("stage", "zero", "is_compressed"),
    [(3, {"sub_group_size": 1}, True), (2, {"contiguous_gradients": False}, False)],
)
def test_the_report_states_what_was_compressed(deepspeed_ranks, stage, zero, is_compressed):
    printed, _ = deepspeed_ranks.run(reported, 2, (stage, zero))
    assert "4 steps in total" in printed
    assert f"where plain ZeRO-{stage} sends" in printed
    assert ("announced" in printed) == ("4 bits" in printed) == is_compressed
    assert printed.count("gradients are not compressed") == printed.count("of weights where") == (not is_compressed)


def resumed(rank, stage, folder):
    engine = build(stage, {"bits": 2}, **BF16)
    train(engine, rank, range(1))
    engine.save_checkpoint(folder / "ours")
    saved = masters(engine)
    train(engine, rank, range(1, 2))
    expected = masters(engine)

    plain = build(stage, None, **BF16)
    plain.load_checkpoint(folder / "ours")
    assert torch.equal(masters(plain), saved)
    plain.save_checkpoint(folder / "plain")
    for name, options in (("ours", {}), ("plain", {"bits": 2})):
        engine = build(stage, options, **BF16)
        engine.load_checkpoint(folder / name)
        train(engine, rank, range(1, 2))
        assert torch.equal(masters(engine), expected)


@pytest.mark.parametrize("stage", [pytest.param(1, marks=long), 2, pytest.param(3, marks=long)])
def test_checkpoints_move_both_ways_and_resume_bit_exactly_on_three_hosts(deepspeed_ranks, tmp_path, stage):
    deepspeed_ranks.run(resumed, 3, (stage, tmp_path))


def resumed_natively(rank, stage, folder):
    """Return the reductions and the result of the second step, without and with an interruption."""
    found = []
    for resumes in (False, True):
        with native_path() as reductions:
            engine = build(stage, {}, **BF16)
            if resumes:
                engine.load_checkpoint(folder)
            else:
                train(engine, rank, range(1))
                engine.save_checkpoint(folder)
            reductions.clear()
            train(engine, rank, range(1, 2))
        found.append((reductions, masters(engine).tolist()))
    return found


@pytest.mark.parametrize("stage", [pytest.param(1, marks=long), pytest.param(2, marks=long), 3])
def test_a_resumed_run_issues_the_same_native_reductions(deepspeed_ranks, tmp_path, stage):
    for uninterrupted, resumed in deepspeed_ranks.run(resumed_natively, 4, (stage, tmp_path)):
        assert uninterrupted[0] and resumed == uninterrupted


def summed_dtypes(rank, stage):
    settings = BF16 | {"communication_data_type": "fp32"}
    with mock.patch.object(Host, "reduce_scatter_", autospec=True, side_effect=Host.reduce_scatter_) as summed:
        compare(rank, lambda engine, rank: train(engine, rank, range(2)), stage, LOSSLESS, {}, settings, 0.02)
    return {call.args[1].dtype for call in summed.call_args_list}


@pytest.mark.parametrize("stage", [pytest.param(1, marks=long), 2, pytest.param(3, marks=long)])
def test_gradients_are_summed_in_the_communication_dtype(deepspeed_ranks, stage):
    assert deepspeed_ranks.run(summed_dtypes, 4, (stage,)) == [{torch.float32}] * 4
