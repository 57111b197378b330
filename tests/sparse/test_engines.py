"""`sparse` in every engine of `engines.py`, on two hosts of two ranks."""

import gc
import math
from importlib.metadata import version
from itertools import chain
from unittest import mock

import pytest
import torch

from decent_opt import ConfigError
from decent_opt.collectives.memory import pools
from decent_opt.exchange.attachment import attachment_of
from tests.integrations.engine_scripts import launched, play
from tests.integrations.engines import DRIVERS, CountingFsdp1, Ddp, Fsdp1, Fsdp2, Megatron, Model, Zero, flat
from tests.integrations.measured_runs import comparing

BF16 = {"bf16": {"enabled": True}}
OFFLOAD = {"offload_optimizer": {"device": "cpu"}}


class MasterWeights(Zero):
    """It shows this rank's master weights, which DeepSpeed's accessors cannot always find."""

    def weights(self):
        groups = [group["params"] for group in self.model.basic_optimizer.param_groups]
        return flat(self.optimizer.fp32_partitioned_groups_flat if self.stage == 3 else chain(*groups))


VARIANTS = [
    pytest.param(MasterWeights(stage=0, settings=BF16), marks=pytest.mark.stage_0_in_bf16),
    pytest.param(
        Zero(stage=1, settings=BF16 | {"data_types": {"grad_accum_dtype": "fp32"}}),
        marks=pytest.mark.skipif(
            version("deepspeed").startswith("0.18."), reason="DeepSpeed 0.18 reads these master weights as zeros"
        ),
    ),
    Zero(stage=2, zero=OFFLOAD),
    Zero(stage=3, zero=OFFLOAD | {"sub_group_size": 1000}),
]


def trained(driver, script, **options):
    with launched(driver.but(momentum=0.9), **options) as (run, _):
        play(run, script)
        return run.weights()


def is_neutral(rank, driver):
    expected = trained(driver, "l ml s ", bits=2)
    assert torch.equal(trained(driver, "l ml s ", algorithm="sparse", tau=1, weight_share=1), expected)


@pytest.mark.parametrize("driver", DRIVERS, ids=repr)
def test_without_slices_and_selection_it_is_bit_identical_to_the_default(own_ranks, driver):
    own_ranks.run(is_neutral, 4, (driver,))


def slow_steps(run, attachment):
    """Train so slowly that the gradients do not depend on the delay, and return the weights after each step."""
    run.set_lr(1e-3)
    history = [run.weights()]
    for step, script in enumerate(["l ", "ml ", "l ", "l "]):
        if step == 3 and attachment():
            assert attachment().state.is_sharded or has_late_slices(run)
            attachment().drain()
        play(run, script, batch=2 * step)
        history.append(run.weights())
    return history


def has_late_slices(run):
    return any(replicas._delayed for replicas in attachment_of(run.model).state.sparse._replicas.values())


def loses_nothing(rank, driver):
    start, *_, expected = slow_steps(driver.start(), lambda: None)
    others = set(pools)
    with launched(driver, algorithm="sparse", tau=0.5, bits=4) as (run, _):
        history = slow_steps(run, lambda: attachment_of(run.model))
        is_sharded = attachment_of(run.model).state.is_sharded
        run.destroy()
        gc.collect()
        assert not any(pool.nbytes for pool in set(pools) - others)
    # The codec's error is 0.1, and that of one lost slice 0.2 or more.
    error = (history[-1] - expected).norm() / (expected - start).norm()
    assert error < 0.16, error
    moved = (history[3] != history[2])[expected != start].float().mean()
    assert moved == pytest.approx(0.1 if is_sharded else 1, abs=0.03)
    return history[3]


@pytest.mark.parametrize("driver", DRIVERS + VARIANTS, ids=repr)
def test_few_weights_move_replicas_agree_and_every_gradient_arrives(own_ranks, driver):
    first, *others = own_ranks.run(loses_nothing, 4, (driver,))
    assert all(torch.equal(first, other) for other in others)


def selects_per_parameter(rank, driver):
    with launched(driver, algorithm="blocks", estimator="cyclic", weight_share=0.1) as (run, _):
        before = run.weights()
        play(run, "l ")
        sizes = [p.numel() for p in Model().parameters() if p.requires_grad or not isinstance(driver, Zero)]
        shares = [part.float().mean() for part in (run.weights() != before).split(sizes) if len(part) > 100]
    # The head's gradients are much larger than the others, and the frozen layer has none.
    assert [float(share) for share in shares if share] == pytest.approx([0.1] * 4, abs=0.03)


@pytest.mark.parametrize("driver", [CountingFsdp1(), Zero(stage=2), Zero(stage=3), Megatron()], ids=repr)
def test_weights_are_selected_per_parameter_inside_flat_partitions(own_ranks, driver):
    own_ranks.run(selects_per_parameter, 4, (driver,))


def is_cyclic(rank, driver):
    assert torch.equal(
        trained(driver, "l l ", algorithm="blocks"), trained(driver, "l l ", algorithm="blocks", estimator="cyclic")
    )
    with pytest.raises(ConfigError, match=r"cyclic|sparse"):
        trained(driver, "l ", algorithm="blocks", estimator="unbiased")


@pytest.mark.parametrize("driver", [Fsdp1(), Zero(stage=1), Zero(stage=3), Megatron()], ids=repr)
def test_blocks_are_cyclic_where_random_ones_cannot_run(own_ranks, driver):
    own_ranks.run(is_cyclic, 4, (driver,))


def overflows(rank, driver):
    from deepspeed.accelerator import get_accelerator

    def train(run):
        run.set_lr(1e-3)
        start = run.weights()
        for step in range(6):
            if step == 5 and (attachment := attachment_of(run.model)):
                attachment.drain()
            run.model.set_gradient_accumulation_boundary(True)
            # The skipped step would take the delayed half of its predecessor with it.
            factor = {3: 0, 4: math.inf if rank == 3 else 30}.get(step, 1)
            run.model.backward(factor * run.loss(step))
            run.step()
        return run.weights() - start, run.model.skipped_steps

    with (
        mock.patch.object(get_accelerator(), "is_fp16_supported", return_value=True),
        mock.patch.object(get_accelerator(), "supported_dtypes", return_value=[torch.float32, torch.float16]),
    ):
        expected, _ = train(driver.start())
        with launched(driver, algorithm="sparse", tau=0.5, bits=4) as (run, _):
            update, skipped = train(run)
    assert skipped == 1
    error = (update - expected).norm() / expected.norm()
    assert error < 0.08, error


@pytest.mark.parametrize("stage", [2, 3])
def test_zero_follows_a_changing_loss_scale_and_drops_a_step_that_overflows(own_ranks, stage):
    fp16 = {"enabled": True, "initial_scale_power": 4, "loss_scale_window": 1, "hysteresis": 1}
    own_ranks.run(overflows, 4, (MasterWeights(stage=stage, settings={"fp16": fp16, "gradient_clipping": 0}),))


def compares(rank, driver):
    plain = driver.start()
    plain.set_lr(1e-4)
    start = plain.weights()
    play(plain, "l " * 8)
    with comparing(driver, options={"algorithm": "sparse", "tau": 0.5, "bits": 4}) as (run, _, clock):
        run.set_lr(1e-4)
        for step in range(13):
            before = run.weights()
            if step == 8:  # among the plain steps
                error = (before - plain.weights()).norm() / (before - start).norm()
                assert error < 0.08, error
            play(run, "l ", batch=step)
            clock.now += 1 if attachment_of(run.model).is_active else 5
        assert has_late_slices(run) or (run.weights() != before).float().mean() < 0.45


@pytest.mark.parametrize("driver", [Ddp(), Fsdp2(), Zero(stage=2)], ids=repr)
def test_compare_loses_nothing_in_its_pause_and_is_sparse_again_afterward(own_ranks, driver):
    own_ranks.run(compares, 4, (driver,))


def starts_paused(rank, driver):
    with comparing(driver, options={"algorithm": "sparse", "tau": 0.5}) as (run, _, clock):
        for step in range(13):
            if step == 7:  # among the plain steps
                run = driver.start()
            play(run, "l ")
            clock.now += 1 if attachment_of(run.model).is_active else 5
        assert attachment_of(run.model).is_active


@pytest.mark.parametrize("driver", [Ddp(), Fsdp2()], ids=repr)
def test_a_model_that_starts_in_the_pause_of_compare_counts_its_steps(own_ranks, driver):
    own_ranks.run(starts_paused, 4, (driver,))
