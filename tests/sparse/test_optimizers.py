"""The look-ahead extrapolates only updates that are known to add to the weights."""

from functools import partial, wraps
from unittest import mock

import pytest
import torch

from decent_opt import ConfigError
from tests.sparse.autoencoder import trains_like_plain
from tests.sparse.prescribed import ADAMW, SGD, Run, local, sparse, unquantized


def normalize(optimizer, *_):
    weights = local(optimizer.param_groups[0]["params"][0])
    weights.div_(weights.norm(dim=1, keepdim=True))


def clamp(optimizer, *_):
    local(optimizer.param_groups[0]["params"][0]).clamp_(-0.5, 0.5)


def constrained_in_subclass(constrain, when, parameters):
    # Until a class has an instance, torch does not report the calls of its `step`.
    base = type("Adam", (torch.optim.Adam,), {"__module__": "torch", "step": _unhooked(torch.optim.Adam.step)})

    class Constrained(base):
        @wraps(base.step)  # This must not pass for the inherited method.
        def step(self, closure=None):
            if when == "before":
                constrain(self)
            super().step(closure)
            if when == "after":
                constrain(self)

    return Constrained(parameters, lr=0.01)


def _unhooked(step):
    return step.__wrapped__ if getattr(step, "hooked", False) else step


def constrained_in_hook(constrain, when, parameters):
    optimizer = torch.optim.Adam(parameters, lr=0.01)
    (optimizer.register_step_pre_hook if when == "before" else optimizer.register_step_post_hook)(constrain)
    return optimizer


def constrains(rank, engine, make, constrain, when):
    with sparse():
        run = Run(engine, partial(make, constrain, when))
        run.train(range(6))
        outside = Run(engine, partial(torch.optim.Adam, lr=0.01))
        for step in range(6):
            if when == "before":
                constrain(outside.optimizer)
            outside.train([step])
            if when == "after":
                constrain(outside.optimizer)
        assert torch.equal(run.weights, outside.weights)


@pytest.mark.parametrize(("engine", "constrain"), [("ddp", normalize), ("fsdp2", clamp)])
@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize("make", [constrained_in_subclass, constrained_in_hook])
def test_a_constraint_inside_the_step_acts_like_one_outside(own_ranks, engine, make, constrain, when):
    own_ranks.run(constrains, 2, (engine, make, constrain, when))


class Rewritten(torch.optim.SGD):
    def step(self, closure=None):
        (parameter,) = self.param_groups[0]["params"]
        local(parameter).sub_(local(parameter.grad), alpha=0.01)
        normalize(self)


class ClampsInHelper(torch.optim.Adam):
    def _init_group(self, *arguments):
        clamp(self)
        return super()._init_group(*arguments)


def with_master_weights(parameters):
    optimizer = ADAMW(parameters)
    optimizer.master_weights = True  # as in Transformer Engine's FusedAdam
    return optimizer


def trains_plainly(rank, make_optimizer):
    plain = Run("fsdp2", make_optimizer)
    plain.train(range(9))
    with unquantized() as output:
        run = Run("fsdp2", make_optimizer)
        run.train(range(9))
    assert torch.equal(run.weights, plain.weights)
    assert rank or output.getvalue().count("warning: sparse sends whole gradients") == 1


@pytest.mark.parametrize("make_optimizer", [torch.optim.RMSprop, Rewritten, ClampsInHelper, with_master_weights])
def test_other_optimizers_get_whole_gradients_without_a_look_ahead(own_ranks, make_optimizer):
    own_ranks.run(trains_plainly, 2, (make_optimizer,))


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("torch.optim:Adafactor", {"lr": 0.03}),
        ("transformers:Adafactor", {"lr": 3e-3, "relative_step": False, "scale_parameter": False}),
    ],
)
def test_adafactor_trains_with_slices(own_ranks, name, options):
    """tests/programs/test_optimizers.py covers the optimizers of further packages."""
    own_ranks.run(trains_like_plain, 2, ("ddp", name, options))


def warnings_with(rank, dtype):
    with sparse() as output:
        Run("fsdp2", SGD, dtype).train(range(3))
    return output.getvalue().count("updates 16-bit weights")


def test_pure_bf16_gets_one_warning(own_ranks):
    assert own_ranks.run(warnings_with, 2, (torch.bfloat16,)) == [1, 0]
    assert own_ranks.run(warnings_with, 2, (torch.float32,)) == [0, 0]


def captures(rank):
    with sparse():
        run = Run("fsdp2")
        run.train(range(2))
        run.backward(2)
        before = run.weights
        with (
            mock.patch.object(type(run.parameter), "is_cuda", True),
            mock.patch("torch.cuda.is_current_stream_capturing", return_value=True),
            pytest.raises(ConfigError, match="must stay outside CUDA graphs"),
        ):
            run.optimizer.step()
        assert torch.equal(run.weights, before)


def test_capturing_the_step_into_a_cuda_graph_raises(own_ranks):
    own_ranks.run(captures, 2)
