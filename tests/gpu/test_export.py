"""`export_weights` on CUDA has no race with training, and gathers FSDP2's shards while they are offloaded."""

from functools import partial

import pytest
import torch

from decent_opt.integrations._internal.fsdp.export import export_for_framework
from decent_opt.integrations.fsdp import export_weights
from tests.gpu.frameworks import launched, on_hosts
from tests.integrations.fsdp.exported_model import KEPT, build, check_export, train

pytestmark = pytest.mark.gpu


def train_and_export(engine):
    model = build(engine, "cuda")
    for _ in range(3):
        check_export(model, KEPT)
        train(model)
    if engine == "fsdp2":
        expected = dict(export_weights(model, KEPT))
        bias = model.bias
        model.cpu()  # Without blocking, FSDP2 itself would race as it pads the uneven shards.
        model.bias = bias.to("cpu", non_blocking=True)
        weights = dict(export_weights(model, KEPT))
        torch.testing.assert_close(dict(export_for_framework(model, KEPT)), expected, rtol=0, atol=0)
        assert all(parameter.to_local().is_cpu for parameter in model.parameters())
        torch.testing.assert_close(weights, expected, rtol=0, atol=0)
        train(model.cuda())
    check_export(model)


@pytest.mark.parametrize("engine", ["fsdp2", "fsdp1"])
def test_exports_between_steps(ranks, engine):
    on_hosts(ranks, partial(launched, partial(train_and_export, engine), algorithm="allreduce"), (0, 0, 1, 1))
