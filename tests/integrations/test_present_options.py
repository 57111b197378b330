"""Adding options at their present values changes nothing, for every name and entry point, on two hosts of two ranks."""

from __future__ import annotations

import json
import random
from contextlib import closing

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

from decent_opt import (
    DecentConfig,
    Decentralized,
    GossipState,
    QuantizedState,
    decentralize,
    gossip_hook,
    quantized_hook,
)
from decent_opt.config.method_rules import GRADIENT_METHODS, foreign_options
from decent_opt.config.presets import PRESETS
from decent_opt.integrations._internal.fallback import is_default_method
from tests.helpers.training import flat
from tests.integrations.ddp.small_ddp import batch, net, train
from tests.integrations.fsdp import small_fsdp
from tests.integrations.hugging_face.environment import launched, on_hosts

STEPS = range(10)  # more than a period


def adamw(model):
    return torch.optim.AdamW(model.parameters(), lr=1e-4)


# Each entry point trains with these options, and returns the options in force, the weights and the bytes sent.


def with_optimizer(rank, model, optimizer):
    with closing(optimizer):
        train(model, optimizer, rank, STEPS)
    return optimizer.rounds.config, flat(model), optimizer.monitor.bytes_sent


def ddp(rank, options, folder):
    model = DistributedDataParallel(net())
    return with_optimizer(rank, model, decentralize(model, adamw(model), **options))


def plain_module(rank, options, folder):
    model = net()
    return with_optimizer(rank, model, decentralize(model, adamw(model), **options))


def wrapper(rank, options, folder):
    model = net()
    return with_optimizer(rank, model, Decentralized(adamw(model), model=model, **options))


def gossip_state(rank, options, folder):
    model = DistributedDataParallel(net())
    optimizer = adamw(model)
    state = GossipState(optimizer, ddp=model, **options)
    model.register_comm_hook(state, gossip_hook)
    with closing(state.rounds):
        train(model, optimizer, rank, STEPS)
    return state.rounds.config, flat(model), state.monitor.bytes_sent


def quantized_state(rank, options, folder):
    model = DistributedDataParallel(net())
    with closing(QuantizedState(model=model, **options)) as state:
        model.register_comm_hook(state, quantized_hook)
        train(model, adamw(model), rank, STEPS)
    return DecentConfig(**options), flat(model), state.monitor.bytes_sent


def fsdp2(rank, options, folder):
    model, _ = small_fsdp.sharded(hybrid=True)
    with closing(decentralize(model, adamw(model), **options)) as optimizer:
        for step in STEPS:
            optimizer.zero_grad()
            small_fsdp.loss_of(model, small_fsdp.rows(rank, step)).backward()
            optimizer.step()
    return optimizer.rounds.config, small_fsdp.whole(model), optimizer.monitor.bytes_sent


def accelerate(rank, options, folder):
    from accelerate import Accelerator

    from decent_opt.integrations.accelerate import decentralized, prepare

    with launched():
        model = net()
        model, optimizer = prepare(Accelerator(), model, adamw(model), config=options)
        with closing(decentralized(optimizer)) as own:
            train(model, optimizer, rank, STEPS)
    return own.rounds.config, flat(model), own.monitor.bytes_sent


def trainer(rank, options, folder):
    from decent_opt.integrations.transformers import DecentTrainer
    from tests.integrations.hugging_face.small_trainer import Texts, arguments, gpt2

    with launched():
        given = arguments(folder, max_steps=len(STEPS), decent_opt=json.dumps(options))
        run = DecentTrainer(model=gpt2(), args=given, train_dataset=Texts(80))
        run.train()
    in_force = getattr(run.decent, "options", None) or run.decent.rounds.config
    return in_force, flat(run.model), run.state.log_history[-2]["decent/bytes_sent"]


def deepspeed(rank, options, folder):
    from decent_opt.integrations.deepspeed import initialize
    from tests.integrations.deepspeed.small_deepspeed import Cell, ready, settings

    with launched():
        ready()
        model = net()
        engine, *_ = initialize(model=model, optimizer=adamw(model), config=settings(Cell(stage=2), options))
        for step in STEPS:
            engine.backward(engine(batch(rank, step)).square().mean())
            engine.step()
        result = getattr(engine.decent, "rounds", engine.decent).config, flat(model), engine.decent.monitor.bytes_sent
        engine.destroy()
    return result


def present_options(config):
    return {name: value for name, value in config if not foreign_options({name: value}, config.algorithm)}


def check_entry_point(rank, entry_point, name, folder):
    named = {} if name is None else {"algorithm": name}
    with on_hosts("aabb"):
        config, weights, sent = entry_point(rank, named, folder)
        assert config.algorithm == (name or ("cpd" if entry_point in (wrapper, gossip_state) else "allreduce"))
        present = present_options(config)
        del present["algorithm"]
        generator = random.Random(f"{entry_point.__name__} {name}")
        for added in (present, generator.sample(sorted(present), generator.randrange(1, len(present)))):
            again = entry_point(rank, named | {option: present[option] for option in added}, folder)
            assert (again[0], again[2]) == (config, sent), added
            assert torch.equal(again[1], weights), added


def cases():
    names = [None, *PRESETS]
    yield from ((gossip_state, name) for name in names if name not in GRADIENT_METHODS)
    yield from ((quantized_state, name) for name in (None, *GRADIENT_METHODS))
    yield from ((ddp, name) for name in names)
    for entry_point in (plain_module, wrapper, fsdp2, accelerate, trainer, deepspeed):
        for name in names:
            yield pytest.param(entry_point, name, marks=[] if name in (None, "cpd") else [pytest.mark.long])


@pytest.mark.parametrize(("entry_point", "name"), list(cases()))
def test_options_at_their_present_values_change_nothing(ranks, tmp_path, entry_point, name):
    ranks.run(check_entry_point, 4, (entry_point, name, tmp_path))


def test_no_option_at_its_present_value_makes_the_launcher_insist_on_compression():
    present = present_options(DecentConfig())
    assert [name for name, value in present.items() if not is_default_method({name: value})] == ["algorithm"]
    assert not is_default_method({"bits": 2})
