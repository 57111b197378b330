"""Megatron-Core's `GPTModel` trains as without decent-opt, beside each kind of parallelism and without a race."""

from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decent_opt.allreduce.sharded.fast_path import STRICT_STEPS
from decent_opt.exchange.attachment import attachment_of
from tests.gpu.frameworks import on_hosts
from tests.integrations.engines import flat, launcher

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(600)]
long = pytest.mark.long

STEPS = 3  # Megatron overlaps gradients from the second.


def trained(settings, steps=STEPS):
    """Return the update of this rank's weights, those that all its ranks keep equal, and the bytes that we sent."""
    from tests.programs import megatron_training as script

    with torch._dynamo.config.patch(disable=True), torch.compiler.set_stance("force_eager"):
        model, optimizer = script.build(script.Job(**settings))
        start = flat(model.parameters())
        for step in range(steps):
            script.take_step(model, optimizer, step)
    if model.ddp_config.overlap_param_gather:
        model.disable_forward_pre_hook()  # It gathers the last step's weights.
    shared = {
        name: flat([parameter])
        for name, parameter in model.named_parameters()
        if getattr(parameter, "allreduce", True) and not getattr(parameter, "tensor_model_parallel", False)
    }
    stage = script.parallel_state.get_pipeline_model_parallel_rank()
    shared = {(stage, name): weight for name, weight in shared.items()}
    if settings.get("pipeline", 1) > 1:
        shared["tied embedding"] = flat([model.module.module.shared_embedding_or_output_weight()])
    attachment = attachment_of(model)
    script.parallel_state.destroy_model_parallel()
    return flat(model.parameters()) - start, shared, attachment and attachment.monitor.bytes_sent


def three_runs(settings):
    expected, _, _ = trained(settings)
    with launcher(host_size=None, lossless=True):
        exact, _, exact_bytes = trained(settings)
    with launcher(host_size=None) as output:
        quantized, shared, quantized_bytes = trained(settings)
    assert ("with Megatron" in output.getvalue()) == (dist.get_rank() == 0)
    # Adam turns any change of a tiny gradient into a full step. The gradients of one host alone would be off by 0.7.
    assert (exact - expected).norm() < 0.05 * expected.norm()
    assert (quantized - expected).norm() < 0.45 * expected.norm()
    assert 0 < quantized_bytes < 0.7 * exact_bytes
    return shared


@pytest.mark.parametrize(
    ("settings", "hosts"),
    [
        ({"tensor": 2, "overlaps": True}, (0, 0, 1, 1)),
        pytest.param({"averages": True}, (0, 0, 1, 1), marks=long),
        pytest.param({"tensor": 2, "is_sharded": False, "overlaps": True}, (0, 0, 1, 1), marks=long),
        pytest.param({"pipeline": 2, "overlaps": True}, (0, 1, 0, 1), marks=long),
        pytest.param({"experts": 4, "expert_parallel": 2}, (0, 0, 1, 1), marks=long),
        pytest.param({"experts": 4, "expert_parallel": 2, "is_sharded": False}, (0, 0, 1, 1), marks=long),
        pytest.param({"instances": 2, "overlaps": True}, (0, 0, 1, 1), marks=long),
    ],
    ids=str,
)
def test_training_matches_the_plain_run_and_equal_weights_stay_equal(ranks, settings, hosts):
    copies = {}
    for shared in on_hosts(ranks, partial(three_runs, settings), hosts):
        for name, weight in shared.items():
            assert torch.equal(copies.setdefault(name, weight), weight), name


def past_the_strict_steps(algorithm):
    train = partial(trained, {"overlaps": True}, STRICT_STEPS + 4)
    expected, _, _ = train()
    with launcher(host_size=None, algorithm=algorithm, **({"tau": 0.5} if algorithm == "sparse" else {})):
        update, _, _ = train()
    return update, float((update - expected).norm() / expected.norm())


@long
@pytest.mark.parametrize(("algorithm", "tolerance"), [("allreduce", 0.2), ("sparse", 0.5)])
def test_training_past_the_strict_steps_matches_the_plain_run(ranks, algorithm, tolerance):
    (first, error), (second, _) = on_hosts(ranks, partial(past_the_strict_steps, algorithm))
    assert torch.equal(first, second)
    # The errors are 0.08 and 0.38 on the emulated GPU. With `sparse`, most weights lag behind their updates.
    assert 0 < error < tolerance


def left_plain(settings, fp4):
    from decent_opt.integrations._internal.megatron import adapter

    def check_settings(model, buffers, check=adapter._check_settings):
        # Only this check sees the setting, because Megatron's optimizer would need Transformer Engine for it.
        with mock.patch.object(model.ddp_config, "fp4_param_gather", fp4):
            check(model, buffers)

    expected, _, _ = trained(settings)
    with launcher(host_size=None) as output, mock.patch.object(adapter, "_check_settings", check_settings):
        update, _, sent = trained(settings)
    assert sent is None and torch.equal(update, expected)
    return output.getvalue()


@long
@pytest.mark.parametrize(
    ("settings", "hosts", "fp4", "reason"),
    [
        ({}, (0, 1), True, "fp4_param_gather must be False"),
        ({"tensor": 2}, (0, 0, 0, 1), False, "must be spread alike over the hosts"),
    ],
)
def test_what_cannot_be_served_trains_uncompressed_with_a_warning(ranks, settings, hosts, fp4, reason):
    printed, *_ = on_hosts(ranks, partial(left_plain, settings, fp4), hosts)
    assert printed.count("trains uncompressed") == 1
    assert reason in printed
