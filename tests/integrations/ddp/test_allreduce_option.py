"""`decentralize(ddp_model, optimizer, algorithm="allreduce")`, and its checkpoints."""

from __future__ import annotations

import copy
import math
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest import mock

import numpy
import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel as DDP

from decent_opt import QuantizedState, checkpoint, quantized_hook
from decent_opt.checkpoint.export import export
from decent_opt.checkpoint.summary import summary
from decent_opt.communication import time_limit
from decent_opt.integrations.ddp import decentralize, host_groups
from decent_opt.testing import RankPool
from tests.optim.small_model import assert_identical, flat, loss_of, make_model


def train(model: DDP, optimizer: Any, rank: int, steps: range) -> Tensor:
    for step in steps:
        optimizer.zero_grad()
        loss_of(model, rank, step).backward()
        optimizer.step()
    return flat(model)


def start(seed: int = 0, **options: Any) -> tuple[DDP, Any]:
    model = DDP(make_model(seed))
    return model, decentralize(model, torch.optim.SGD(model.parameters(), 0.1, 0.9), **options)


def against_bare_hook(rank: int) -> Tensor:
    results = []
    for wrapped in (True, False):
        model = DDP(make_model(rank), find_unused_parameters=True)
        optimizer: Any = torch.optim.AdamW(model.parameters(), 0.01)
        clip = nn.utils.clip_grad_norm_
        if wrapped:
            optimizer = decentralize(model, optimizer, bits=3)
            clip = optimizer.clip_grad_norm_
        else:
            model.register_comm_hook(QuantizedState(bits=3), quantized_hook)
        scaler = torch.amp.GradScaler("cpu", init_scale=1024)
        for step in range(4):
            optimizer.zero_grad()
            for context in (model.no_sync, nullcontext):
                with context():
                    factor = math.inf if (step, rank) == (1, 1) else 1
                    scaler.scale(factor * loss_of(model, rank, step)).backward()
            scaler.unscale_(optimizer)
            clip(model.parameters(), 0.5)
            scaler.step(optimizer)
            scaler.update()
        assert scaler.get_scale() == 512
        results.append((flat(model), optimizer.state_dict()))
        if wrapped:
            assert len(optimizer.monitor.records) == 4
            optimizer.close()
    (ours, our_state), (bare, bare_state) = results
    assert torch.equal(ours, bare)
    assert our_state["param_groups"] == bare_state["param_groups"]
    torch.testing.assert_close(our_state["state"], bare_state["state"], rtol=0, atol=0)
    return ours


def test_the_option_equals_the_bare_hook(ranks: RankPool) -> None:
    assert_identical(ranks.run(against_bare_hook, 3))


def with_script_hooks(rank: int) -> None:
    pair = dist.new_subgroups(2)[0]

    def trained(register: Any, is_ours: bool = True) -> Tensor:
        model = DDP(make_model(0), process_group=pair, static_graph=True, gradient_as_bucket_view=True)
        register(model)
        optimizer: Any = torch.optim.SGD(model.parameters(), 0.1)
        if not is_ours:
            return train(model, optimizer, rank, range(3))
        optimizer = decentralize(model, optimizer, algorithm="allreduce")
        weights = train(model, optimizer, rank, range(3))
        optimizer.close()
        return weights

    def over_all_ranks(model: DDP) -> None:
        model.register_comm_hook(None, fp16_compress_hook)

    quantized = trained(lambda model: None)
    assert torch.equal(trained(lambda model: model.register_comm_hook(pair, fp16_compress_hook)), quantized)
    builtin = dist.BuiltinCommHookType.FP16_COMPRESS
    assert torch.equal(trained(lambda model: model._register_builtin_comm_hook(builtin)), quantized)
    assert torch.equal(trained(over_all_ranks), trained(over_all_ranks, is_ours=False))

    model = DDP(make_model(0), process_group=pair)
    over_all_ranks(model)
    with mock.patch("decent_opt.monitoring.announcements.say") as say:
        decentralize(model, torch.optim.SGD(model.parameters(), 0.1), algorithm="pd").close()
    assert ("fp16_compress_hook no longer runs" in str(say.call_args_list)) == (rank % 2 == 0)


def test_script_hook_is_replaced_only_over_the_ranks_of_the_model(ranks: RankPool) -> None:
    ranks.run(with_script_hooks, 4)


def join_and_skip(rank: int) -> Tensor:
    model, optimizer = start(bits=4)
    with optimizer.join():
        train(model, optimizer, rank, range((1, 3, 0)[rank]))
    before = flat(model)
    loss_of(model, rank, 0).backward()
    optimizer.skip_step()
    assert torch.equal(before, flat(model))
    result = train(model, optimizer, rank, range(2))
    assert optimizer.decent_step == 6
    optimizer.close()
    return result


def test_join_and_skip_step_keep_replicas_identical(ranks: RankPool) -> None:
    assert_identical(ranks.run(join_and_skip, 3))


def skip_and_schedule_inside_join(rank: int, wrap: bool) -> tuple[Tensor, int]:
    module = make_model(0)
    module.register_buffer("strided", torch.arange(8.0)[::2])
    model = DDP(module) if wrap else module
    optimizer = decentralize(model, torch.optim.AdamW(model.parameters(), 0.01), bits=4)
    assert optimizer.rounds.transport.timeout == time_limit()
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: numpy.cos(step / 10))
    with mock.patch("decent_opt.optim.replica_sync.logger") as logger, optimizer.join():
        for step in range((2, 5)[rank]):
            optimizer.zero_grad()
            loss_of(model, rank, step).backward()
            optimizer.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.skip_step() if step == 3 else optimizer.step()
            scheduler.step()
    optimizer.close()
    return flat(model), logger.warning.call_count


@pytest.mark.parametrize("wrap", [True, False])
def test_joined_rank_follows_skipped_steps_and_warns_its_scheduler(ranks: RankPool, wrap: bool) -> None:
    parameters, warnings = zip(*ranks.run(skip_and_schedule_inside_join, 2, (wrap,)), strict=True)
    assert_identical(parameters)
    assert warnings == (1, 0)


def unfreeze_and_replace_the_optimizer(rank: int) -> Tensor:
    module = make_model(0)
    module[0].requires_grad_(False)
    model = DDP(module)
    optimizer = decentralize(model, torch.optim.SGD(module[2].parameters(), 0.1), bits=4)
    train(model, optimizer, rank, range(2))
    optimizer.close()
    optimizer = decentralize(model, torch.optim.AdamW(module[2].parameters(), 0.01), bits=2)
    module[0].requires_grad_(True)  # DDP does not reduce these
    optimizer.add_param_group({"params": list(module[0].parameters())})
    result = train(model, optimizer, rank, range(2))
    assert not torch.equal(module[0].weight, make_model(0)[0].weight)
    optimizer.close()
    return result


def test_a_second_optimizer_and_parameters_that_ddp_does_not_reduce(ranks: RankPool) -> None:
    assert_identical(ranks.run(unfreeze_and_replace_the_optimizer, 2))


def copy_together(rank: int) -> None:
    model, optimizer = start(bits=4)
    train(model, optimizer, rank, range(2))
    simulator, reference_optimizer = copy.deepcopy((model, optimizer))
    decentralize(simulator, reference_optimizer)  # DDP does not copy the registration of its hook
    assert torch.equal(
        train(model, optimizer, rank, range(2, 4)), train(simulator, reference_optimizer, rank, range(2, 4))
    )
    assert reference_optimizer.monitor.records[-1].step == 4
    optimizer.close()
    reference_optimizer.close()


def test_a_copy_of_model_and_optimizer_continues_bit_exactly(ranks: RankPool) -> None:
    ranks.run(copy_together, 2)


def with_hosts(rank: int) -> Tensor:
    hosts = host_groups(2)
    model = DDP(make_model(rank), process_group=hosts.intra_node)
    optimizer = decentralize(model, torch.optim.SGD(model.parameters(), 0.1, 0.9), hosts=hosts, bits=4)
    result = train(model, optimizer, rank, range(2))
    optimizer.close()
    model, optimizer = start(bits=4, host_size=2)
    assert torch.equal(result, train(model, optimizer, rank, range(2)))
    optimizer.close()
    return result


def test_hosts_equal_host_size(ranks: RankPool) -> None:
    assert_identical(ranks.run(with_hosts, 4))


def save_and_resume(rank: int, folder: Path) -> Tensor:
    model, optimizer = start(bits=3)
    saved = train(model, optimizer, rank, range(3))
    checkpoint.save(folder / "exact", model=model, optimizer=optimizer)
    checkpoint.save(folder / "shared", model=model, optimizer=optimizer, exact=False)
    expected = train(model, optimizer, rank, range(3, 5))
    optimizer.close()
    for name in ("exact", "shared"):
        model, optimizer = start(seed=1, bits=3)
        checkpoint.load(folder / name, model=model, optimizer=optimizer)
        assert optimizer.decent_step == 3
        assert torch.equal(expected, train(model, optimizer, rank, range(3, 5)))
        optimizer.close()
    return saved


def load_on_other_ranks(rank: int, folder: Path) -> Tensor:
    model, optimizer = start(seed=1, bits=3)
    checkpoint.load(folder / "exact", model=model, optimizer=optimizer)
    assert optimizer.decent_step == 3
    optimizer.close()
    return flat(model)


def test_checkpoints_are_bit_exact(ranks: RankPool, tmp_path: Path) -> None:
    load_file = pytest.importorskip("safetensors.torch").load_file
    saved = ranks.run(save_and_resume, 3, (tmp_path,))
    assert_identical([*saved, *ranks.run(load_on_other_ranks, 2, (tmp_path,))])
    found = summary(tmp_path / "exact")
    assert (found.step, found.options) == (3, {"algorithm": "allreduce", "bits": 3})
    model = make_model(1)
    model.load_state_dict(load_file(export(tmp_path / "exact", tmp_path / "model")))
    assert torch.equal(flat(model), saved[0])
