"""The default method runs none of the local-step methods' code, in any entry point."""

import subprocess
import sys
from contextlib import contextmanager
from unittest import mock

import accelerate
import pytest
import torch
import transformers

from decent_opt.communication import DistributedTransport
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.monitoring.process import process
from tests.integrations.engine_scripts import TRAINING, launched, play, sent_messages
from tests.integrations.engines import Ddp, Fsdp1, Fsdp2, Megatron, Model, Zero, launcher, with_sgd
from tests.integrations.hugging_face.environment import launched as accelerate_environment
from tests.integrations.hugging_face.small_trainer import Texts, gpt2


def is_of_local_steps(module):
    """Their stored state does not count, because the default method must recognize it in a checkpoint."""
    is_state = f"{module}.".startswith("decent_opt.local_steps.state.")
    return module.startswith(("decent_opt.local_steps.", "decent_opt.optim")) and not is_state


@contextmanager
def without_local_steps():
    """Check that the block compresses, and calls no function of the local-step methods."""
    # A module's body is not a function, so it must have run before.
    import decent_opt.integrations.deepspeed
    import decent_opt.integrations.transformers  # noqa: F401

    process.served_optimizers.clear()  # An earlier test's wrapper would be asked for its parameters.
    calls = set()

    def record(frame, *_):
        if is_of_local_steps(module := str(frame.f_globals.get("__name__"))):
            calls.add(f"{module}.{frame.f_code.co_name}")

    sys.settrace(record)
    try:
        with sent_messages() as sizes:
            yield
    finally:
        sys.settrace(None)
    assert sizes
    assert not calls, calls


def with_trainer(rank, folder, engine):
    from tests.differential.scripts.harness import pretend_gpus

    settings = {"fsdp": "full_shard", "fsdp_config": {"version": 2}} if engine == "FSDP2" else {}
    given = {"max_steps": 2, "save_steps": 1, "report_to": [], "disable_tqdm": True, "dataloader_pin_memory": False}
    with accelerate_environment(), without_local_steps(), launcher(host_size=1):
        pretend_gpus()
        for checkpoint in (None, str(folder / "checkpoint-1")):
            arguments = transformers.TrainingArguments(str(folder), **given, **settings)
            trainer = transformers.Trainer(model=gpt2(width=32), args=arguments, train_dataset=Texts(64))
            trainer.train(checkpoint)
            trainer.evaluate(Texts(4))


@pytest.mark.skipif(transformers.__version__.startswith("4."), reason="transformers 4 cannot shard or resume on CPUs")
@pytest.mark.parametrize("engine", ["DDP", "FSDP2"])
def test_the_trainer_trains_saves_and_resumes_without_local_steps(own_ranks, tmp_path, engine):
    own_ranks.run(with_trainer, 2, (tmp_path, engine))


def with_accelerate(rank, folder):
    from decent_opt.integrations.accelerate import decentralized

    with accelerate_environment(), launcher(host_size=1):
        with without_local_steps():
            accelerator = accelerate.Accelerator(cpu=True)
            model, optimizer = accelerator.prepare(*with_sgd(Model()))
            for _ in range(2):
                accelerator.backward(model(torch.ones(2, 48)).mean())
                optimizer.step()
            accelerator.save_state(folder)
        with mock.patch.object(DistributedTransport, "_guarded", side_effect=AssertionError("must not communicate")):
            wrapper = decentralized(optimizer)
        assert wrapper.decent_step == 2
        with wrapper.join():
            for _ in range(rank):
                accelerator.backward(model(torch.ones(2, 48)).mean())
                optimizer.step()
        optimizer.step()
        assert wrapper.decent_step == 4


def test_accelerate_creates_the_wrapper_only_on_request(own_ranks, tmp_path):
    own_ranks.run(with_accelerate, 2, (tmp_path,))


def with_a_parameter_outside_the_model(rank):
    from decent_opt.integrations.accelerate import decentralized

    with accelerate_environment(), launcher(host_size=1):
        model = Model()
        parameters = [*model.parameters(), torch.nn.Parameter(torch.ones(()))]
        model, optimizer = accelerate.Accelerator(cpu=True).prepare(model, torch.optim.SGD(parameters))
        (model(torch.full((2, 48), rank + 1.0)).square().sum() * parameters[-1]).backward()
        norm = decentralized(optimizer).clip_grad_norm_(parameters, 1.0)
        added = torch.nn.Parameter(torch.tensor(rank + 1.0))
        decentralized(optimizer).add_param_group({"params": [added]})
    return norm.item(), added.item()


def test_the_wrapper_keeps_parameters_outside_the_model_equal(own_ranks):
    first, second = own_ranks.run(with_a_parameter_outside_the_model, 2)
    assert first == second


def with_engine(rank, driver):
    spy = mock.patch.object(QuantizedAllReduce, "__init__", autospec=True, side_effect=QuantizedAllReduce.__init__)
    with without_local_steps(), spy as constructor, launched(driver) as (run, _):
        play(run, TRAINING)
    return constructor.call_count


@pytest.mark.parametrize(
    ("driver", "count"),
    [(Ddp(), 1), (Zero(stage=0), 1), (Fsdp1(), 0), (Fsdp2(shape=(2,)), 0), (Zero(stage=3), 0), (Megatron(), 0)],
    ids=repr,
)
def test_only_models_with_replicas_build_an_allreduce(own_ranks, driver, count):
    assert own_ranks.run(with_engine, 2, (driver.but(host_size=1),)) == [count] * 2


def test_the_launcher_does_not_import_local_steps():
    code = "import sys, decent_opt; decent_opt.enable(); print(*sys.modules)"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=120)
    assert list(filter(is_of_local_steps, result.stdout.split())) == []
