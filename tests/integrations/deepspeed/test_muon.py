"""DeepSpeed's Muon under ZeRO-3 across hosts, compared with the same script without decent-opt."""

from contextlib import redirect_stderr
from io import StringIO
from unittest import mock

import pytest
import torch

from decent_opt.integrations._internal.deepspeed.sharded import adapter
from tests.helpers.reports import fresh_reports
from tests.integrations.deepspeed.sharded_engines import BF16, build, deepspeed, masters
from tests.integrations.deepspeed.training import train

pytestmark = pytest.mark.skipif(deepspeed.__version__.startswith(("0.18.", "0.19.")), reason="needs a newer DeepSpeed")


def with_muon(options, zero=None, **settings):
    muon = {"type": "Muon", "params": {"lr": 0.01, "torch_adam": True}}
    zero = {"reduce_scatter": False, **(zero or {})}
    return build(3, options, zero, optimizer=muon, gradient_accumulation_steps=2, **settings)


def update_of(rank, options, zero=None, **settings):
    engine = with_muon(options, zero, **settings)
    start = masters(engine)
    with torch.compiler.set_stance("force_eager"):  # DeepSpeed compiles the iteration.
        train(engine, rank, range(2))
    return masters(engine) - start


def with_plain_gradients(rank):
    expected = update_of(rank, None, **BF16)
    stage3 = deepspeed.runtime.zero.stage3.DeepSpeedZeroOptimizer_Stage3
    with mock.patch.object(adapter, "Stage3Gradients"), mock.patch.object(stage3, "_muon_update_sub_group", None):
        assert torch.equal(update_of(rank, {}, **BF16), expected)


@pytest.mark.long
@pytest.mark.parametrize("world", [4, 3])
def test_the_step_is_bit_identical(deepspeed_ranks, world):
    deepspeed_ranks.run(with_plain_gradients, world)


def reported(rank, settings):
    with fresh_reports(), redirect_stderr(StringIO()) as output, torch.compiler.set_stance("force_eager"):
        engine = with_muon({}, **settings)
        train(engine, rank, range(2))
        engine.decent.close()
    monitor = engine.decent.monitor
    assert monitor.report._measurement.total.sent_bytes == monitor.bytes_sent
    return output.getvalue()


@pytest.mark.long
@pytest.mark.parametrize(("settings", "bits"), [(BF16, 16), ({}, 32)], ids=["bf16", "float32"])
def test_the_report_names_muons_traffic(deepspeed_ranks, settings, bits):
    printed = deepspeed_ranks.run(reported, 2, (settings,))[0]
    before, after = printed.split(f"cross hosts uncompressed, at about {bits} more bits per parameter and step\n")
    assert "gradients take" in before
    assert "where plain ZeRO-3 sends at least" in after


def errors_of(rank, zero):
    expected = update_of(rank, None, zero)
    updates = [update_of(rank, options, zero) for options in ({"lossless": True}, {})]
    return [float((update - expected).norm() / expected.norm()) for update in updates]


@pytest.mark.long
@pytest.mark.parametrize("zero", [{}, {"offload_optimizer": {"device": "cpu"}}], ids=str)
def test_gradients_are_compressed(deepspeed_ranks, zero):
    lossless, quantized = deepspeed_ranks.run(errors_of, 4, (zero,))[0]
    # The iteration amplifies any error in the null space of these low-rank gradients.
    assert lossless < 0.05 < quantized < 1.5
