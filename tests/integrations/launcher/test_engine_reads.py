"""An unmodified DeepSpeed script evaluates and saves the average of its replicas."""

import io
from inspect import signature

import pytest
import torch
import torch.distributed as dist
from torch.nn.utils import parameters_to_vector
from torch.testing import assert_close

from tests.helpers.combinations import quick
from tests.integrations.deepspeed import training
from tests.integrations.launcher.local_scripts import launched

pytestmark = pytest.mark.timeout(300)


def weights(module):
    return parameters_to_vector(module.parameters()).detach()


def saved(module):
    torch.save(module.state_dict(), file := io.BytesIO())
    state = torch.load(io.BytesIO(file.getvalue()))
    return parameters_to_vector(state[name] for name, _ in module.named_parameters())


def zero_script(rank, stage):
    """Return this rank's weights before each read, and what the read has seen."""
    import deepspeed

    results = []
    with training.two_hosts(rank), launched("bare cpd"):
        model = training.Model()
        optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.01)
        engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=training.unchanged_settings(stage))
        for index, how in enumerate(["alone", "eval", "swapped", "alone"]):
            training.train(engine, rank, range(5 * index, 5 * index + 5))
            for parameter in model.parameters() if how == "swapped" else ():
                parameter.data.mul_(0.5)
            own = weights(model)
            if how == "alone":
                results.append((own, saved(model) if rank == 0 else None))
                dist.all_reduce(torch.zeros(1))
            else:
                engine.eval()
                results.append((own, weights(model)))
                engine.train()
    return results


@pytest.mark.parametrize("stage", quick([2], [0, 1, 2]))
def test_reads_of_the_module_get_the_average(deepspeed_ranks, stage):
    for of_ranks in zip(*deepspeed_ranks.run(zero_script, 4, (stage,)), strict=True):
        replicas, seen = zip(*of_ranks, strict=True)
        assert not torch.equal(replicas[0], replicas[-1])
        for one in seen:
            if one is not None:
                assert_close(one, torch.stack(replicas).mean(0))  # The average of so small a model is exact.


def parameters_of_save(rank):
    import deepspeed

    with training.two_hosts(rank), launched("bare cpd"):
        model = training.Model()
        optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.01)
        engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=training.unchanged_settings(2))
        return list(signature(engine.save_checkpoint).parameters)


def test_save_checkpoint_keeps_the_signature_that_the_trainer_inspects(deepspeed_ranks):
    assert all("exclude_frozen_parameters" in names for names in deepspeed_ranks.run(parameters_of_save, 4))
