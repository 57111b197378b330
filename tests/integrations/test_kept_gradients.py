"""Each way in which a script can keep a gradient is noticed, for as long as it lasts."""

import weakref

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor, Shard
from torch.utils.dlpack import to_dlpack

from decent_opt.integrations._internal.kept_gradients import is_any_gradient_kept
from tests.integrations.engines import mesh_of


def local(gradient):
    return getattr(gradient, "_local_tensor", gradient)


def as_another_gradient(gradient):
    other = torch.zeros_like(gradient)
    other.grad = gradient
    return other


KEEP = {
    "gradient": lambda gradient: gradient,
    "view": lambda gradient: local(gradient)[1:],
    "another tensor's gradient": as_another_gradient,
    "another tensor's local gradient": lambda gradient: as_another_gradient(local(gradient)),
    "DLPack capsule": lambda gradient: to_dlpack(local(gradient)),
    "storage": lambda gradient: local(gradient).untyped_storage(),
    "NumPy array": lambda gradient: local(gradient).numpy(),
    "saved for a backward pass": lambda gradient: torch.ones((), requires_grad=True) * local(gradient),
    "weak reference": weakref.ref,
}


def parameters_with_gradients(layout):
    buffer = torch.ones(8)
    gradients = [torch.ones(4), torch.ones(4)] if layout == "separate" else [buffer[:4], buffer[4:]]
    if layout == "FSDP1":  # The flat parameter has the buffer of which the others have views.
        gradients.insert(0, buffer)
    if layout == "FSDP2":
        with torch.no_grad():
            gradients = [DTensor.from_local(one, mesh_of(dist.group.WORLD, (2,)), [Shard(0)]) for one in gradients]
    parameters = [nn.Parameter(torch.zeros_like(gradient)) for gradient in gradients]
    for parameter, gradient in zip(parameters, gradients, strict=True):
        parameter.grad = gradient
    return parameters


def keep_in_each_way(rank, layout):
    parameters = parameters_with_gradients(layout)
    for name, keep in KEEP.items():
        assert not is_any_gradient_kept(parameters), name
        kept = keep(parameters[0].grad)
        assert is_any_gradient_kept(parameters), name
        del kept


@pytest.mark.parametrize("layout", ["separate", "FSDP1", "FSDP2"])
def test_every_reference_to_a_gradient_is_noticed(ranks, layout):
    ranks.run(keep_in_each_way, 2, (layout,))
