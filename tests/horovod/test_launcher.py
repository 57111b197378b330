"""Unchanged Horovod scripts under the launcher's patches, and behind the real command."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, redirect_stderr
from io import StringIO
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor, nn

pytest.importorskip("horovod.torch", reason="Horovod is not installed; run `make horovod`")

import horovod.torch as hvd

from decent_opt import ConfigError, PeerLost, enable
from decent_opt._marker import MARKER
from decent_opt._patching import revert_patches
from decent_opt.integrations.horovod import decentralize, gather_compressed, quantize_gradients
from decent_opt.launcher.decision import current_job
from decent_opt.launcher.environment import BOOTSTRAP
from decent_opt.launcher.install import apply_patches
from decent_opt.monitoring import activity, report
from decent_opt.monitoring.process import process
from decent_opt.sparse.method import wait_for_all_slices
from tests.helpers.reports import fresh_reports
from tests.helpers.slow_link import link
from tests.helpers.training import flat
from tests.horovod.pool import HorovodPool
from tests.horovod.quantized_checks import TOLERANCE, Worlds, backward, common, error_of
from tests.horovod.shared_checks import horovod_optimizer, shared, train
from tests.integrations.ddp.small_ddp import batch, net, sgd
from tests.recipes.launching import run

SCRIPT = """
from horovod.torch import DistributedOptimizer
import horovod.torch as hvd
import torch

hvd.init()
{line}
torch.manual_seed(hvd.rank())
model = torch.nn.Linear(256, 256, bias=False)
optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9))
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
hvd.broadcast_optimizer_state(optimizer, root_rank=0)
for _ in range(4):
    optimizer.zero_grad()
    model(torch.randn(8, 256)).square().mean().backward()
    optimizer.step()
assert torch.equal(*hvd.allgather_object(model.weight))
"""


@contextmanager
def under_launcher(**options: Any) -> Iterator[StringIO]:
    with (
        mock.patch.dict(os.environ, DECENT_OPT_CONFIG=json.dumps({"timeout": 20, **options})),
        mock.patch.object(process, "is_active", False),
        redirect_stderr(StringIO()) as messages,
    ):
        apply_patches()
        try:
            yield messages
            wait_for_all_slices()  # Without the patches, a later test's `hvd.init` would forget their handles.
        finally:
            revert_patches()


def update_of_script(rank: int, arguments: dict[str, Any]) -> Tensor:
    model = net(skip=rank == 1)
    optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters(), **arguments)
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)
    for step in range(3):
        optimizer.zero_grad()
        for micro in range(arguments.get("backward_passes_per_step", 1)):
            backward(model, rank, 2 * step + micro)
        optimizer.synchronize()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        with optimizer.skip_synchronize():
            optimizer.step()
    return flat(model) - flat(net())


def summary(rank: int, arguments: dict[str, Any]) -> str:
    with fresh_reports(), under_launcher() as messages:
        update_of_script(rank, arguments)
        report._finish_at_exit()
    return messages.getvalue()


def test_the_report_compares_optimizer_steps_with_horovod(worlds: Worlds) -> None:
    cases = [{"backward_passes_per_step": 2}, {"compression": hvd.Compression.fp16}]
    messages = [worlds[2].run(summary, arguments)[0] for arguments in cases]
    assert all("3 steps in total" in text for text in messages), messages
    full, half = (float(text.partition("where plain Horovod sends ")[2].split()[0]) for text in messages)
    assert half == pytest.approx(full * 2 / flat(net()).itemsize, rel=0.01)


def counted_steps(rank: int, repeats: bool) -> tuple[list[int], str]:
    numbers = []
    with fresh_reports(), under_launcher() as output:
        model = net()
        optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters(), backward_passes_per_step=2)
        for step in range(5):
            optimizer.zero_grad()
            for micro in range(2):
                backward(model, rank, 2 * step + micro)
            optimizer.synchronize()
            if repeats:
                optimizer.step()
            elif rank != step % 2:
                with optimizer.skip_synchronize():
                    optimizer.step()
            attachment = current_job().teams[None].attachments[-1]
            (attachment.pause if step in (1, 2) else attachment.resume)()
            numbers.append(attachment.steps.number)
        report._finish_at_exit()
    return numbers, output.getvalue()


@pytest.mark.parametrize("repeats", [False, True], ids=["one rank skips", "step synchronizes again"])
def test_all_ranks_count_the_same_steps_with_accumulation_and_a_pause(worlds: Worlds, repeats: bool) -> None:
    (first, printed), (second, _) = worlds[2].run(counted_steps, repeats)
    assert first == second == [1, 2, 3, 4, 5]
    # The repeated exchange of the step before the pause is counted as part of the next one.
    assert f"{3 + repeats} steps in total, without the plain ones" in printed


def with_compare(rank: int) -> tuple[float, str]:
    def updates() -> Tensor:
        model = net()
        optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters(), groups=2)
        for step in range(20):
            optimizer.zero_grad()
            backward(model, rank, step)
            optimizer.step()
        return flat(model) - flat(net())

    plain = updates()
    with (
        fresh_reports(),
        mock.patch.dict(os.environ, DECENT_OPT_COMPARE="1"),
        under_launcher(lossless=True) as messages,
    ):
        return error_of(updates(), plain), messages.getvalue()


def test_compare_pauses_the_optimizer_and_changes_no_result(worlds: Worlds) -> None:
    (error, messages), _ = worlds[2].run(with_compare)
    assert error < 1e-5
    assert "steps 12 to 18 will use plain Horovod" in messages
    assert "times as fast" in messages


def two_optimizers_with_compare(rank: int) -> str:
    model = net()
    named = list(model.named_parameters())
    with fresh_reports(), mock.patch.dict(os.environ, DECENT_OPT_COMPARE="1"), under_launcher() as messages:
        optimizers = [
            hvd.DistributedOptimizer(torch.optim.SGD(dict(part).values(), 0.01), part, hvd.Compression.fp16)
            for part in (named[:2], named[2:])
        ]
        for step in range(10):
            model.zero_grad()
            backward(model, rank, step)
            for optimizer in optimizers:
                optimizer.step()
    return messages.getvalue()


def test_compare_does_not_switch_an_optimizer_whose_gradients_are_in_flight(worlds: Worlds) -> None:
    messages, _ = worlds[2].run(two_optimizers_with_compare)
    assert "--compare cannot measure this run, because it has several Horovod optimizers" in messages


def compared(rank: int, options: dict[str, Any], arguments: dict[str, Any]) -> tuple[Tensor, float, str]:
    # Horovod's own groups need all gradients on all ranks.
    plain = update_of_script(rank, arguments | {"groups": None})
    with under_launcher(**options) as messages:
        ours = update_of_script(rank, arguments)
    return ours, error_of(ours, plain), messages.getvalue()


@pytest.mark.parametrize(
    "arguments",
    [{}, {"compression": hvd.Compression.fp16}, {"backward_passes_per_step": 2}, {"groups": 2, "op": hvd.Sum}],
)
def test_a_script_trains_as_without_us(worlds: Worlds, arguments: dict[str, Any]) -> None:
    updates, errors, messages = zip(*worlds[2].run(compared, {}, arguments), strict=True)
    common(updates)
    assert 0.005 < errors[0] < TOLERANCE
    assert messages[0].count("SGD with Horovod: 2 ranks average their gradients with the 4-bit all-reduce") == 1
    assert ("ignoring hvd.Compression.fp16" in messages[0]) == ("compression" in arguments)
    assert messages[1] == ""


@pytest.mark.long
@pytest.mark.parametrize(
    "options", [{"lossless": True}, {"lossless": True, "host_size": 2}, {"algorithm": "blocks", "tau": 1.0}]
)
def test_exact_methods_match_horovod(worlds: Worlds, options: dict[str, Any]) -> None:
    updates, errors, _ = zip(*worlds[4].run(compared, options | {"bucket_mb": 0.002}, {}), strict=True)
    common(updates)
    assert errors[0] < 1e-4  # The sums are rounded in another order.


@pytest.mark.long
def test_blocks_keep_the_replicas_identical(worlds: Worlds) -> None:
    updates, errors, messages = zip(
        *worlds[4].run(compared, {"algorithm": "blocks", "tau": 0.25, "bucket_mb": 0.002}, {}), strict=True
    )
    common(updates)
    assert 0.01 < errors[0] < 1
    assert "omit the state of m/n blocks" in messages[0]


def clipping_too_early(rank: int) -> Tensor:
    """Horovod exchanges an fp16 copy, which then overwrites the clipped gradient."""
    model = net()
    optimizer = horovod_optimizer(model, hvd.Compression.fp16)
    for step in range(3):
        optimizer.zero_grad()
        backward(model, rank, step)
        time.sleep(0.1 * rank)
        nn.utils.clip_grad_norm_(model.parameters(), 0.01)
        optimizer.step()
    return flat(model) - flat(net())


def with_shared_parameters(rank: int, compression: type = hvd.Compression.none) -> Tensor:
    model = net()
    optimizers = [hvd.DistributedOptimizer(sgd(model), model.named_parameters(name), compression) for name in "ab"]
    for step in range(3):
        model.zero_grad()
        backward(model, rank, step)
        for optimizer in optimizers:
            optimizer.step()
    return flat(model) - flat(net())


def with_equal_names(rank: int) -> Tensor:
    """Horovod needs a name only until that gradient is averaged, so an encoder and a decoder may both use it."""
    models = nn.ModuleList([net(), net()])
    optimizers = [horovod_optimizer(model, hvd.Compression.none) for model in models]

    def wait_for_decoder(_: Tensor) -> None:  # It stands for the many layers between the two in a large model.
        while not all(callable(handle) or hvd.poll(handle) for handle, _ in optimizers[1]._handles.values()):
            time.sleep(0.001)

    for step in range(3):
        models.zero_grad()
        hidden = models[0](batch(rank, step))
        hidden.register_hook(wait_for_decoder)
        models[1](hidden.repeat(1, 3)).square().mean().backward()
        for optimizer in optimizers:
            optimizer.step()
        train(models[0], optimizers[0], rank, range(1))
    return flat(models) - flat(net()).repeat(2)


def launched(rank: int, script: Callable[[int], Tensor]) -> Tensor:
    with under_launcher(lossless=True, bucket_mb=0.002):
        return script(rank)


@pytest.mark.parametrize("script", [clipping_too_early, with_equal_names])
def test_the_exchange_does_not_race_where_horovods_does_not(worlds: Worlds, script: Callable[[int], Tensor]) -> None:
    plain = common(worlds[2].run(script))
    assert error_of(common(worlds[2].run(launched, script)), plain) < 2e-3  # The precision of fp16.


def test_optimizers_that_share_parameters_get_the_mean(worlds: Worlds) -> None:
    # Without compression, Horovod runs both all-reduces in place, and they race with each other.
    plain = common(worlds[2].run(with_shared_parameters, hvd.Compression.fp16))
    assert error_of(common(worlds[2].run(launched, with_shared_parameters)), plain) < 2e-3


def patched_after_init(rank: int) -> bool:
    variables = {MARKER: os.devnull, "PYTHONPATH": BOOTSTRAP}
    with mock.patch.dict(os.environ, variables), mock.patch.object(activity, "atexit") as atexit, under_launcher():
        assert BOOTSTRAP not in os.environ["PYTHONPATH"]
    return bool(atexit.register.called)


def test_rank_0_reports_at_exit_if_horovod_was_initialized_first(worlds: Worlds) -> None:
    assert worlds[2].run(patched_after_init) == [True, False]


def in_process_set(rank: int) -> tuple[Tensor, float, str]:
    members = hvd.add_process_set([1, 2])
    result = compared(rank, {}, {"process_set": members})
    hvd.remove_process_set(members)
    return result


@pytest.mark.long
def test_ranks_outside_the_process_set_train_alone(worlds: Worlds) -> None:
    updates, errors, _ = zip(*worlds[4].run(in_process_set), strict=True)
    common(updates[1:3])
    assert errors[0] == errors[3] == 0 < errors[1] < TOLERANCE


def calling_us(rank: int, call: str, is_launched: bool) -> Tensor:
    with under_launcher(bits=2) if is_launched else nullcontext():
        model = net()
        if call == "decentralize":  # It merges the launcher's options with its own.
            optimizer = decentralize(model, sgd(model), config="allreduce" if is_launched else {"bits": 2})
        else:
            optimizer = horovod_optimizer(
                model, shared(model, "random-blocks") if call == "shared" else hvd.Compression.none
            )
        if call == "quantize":
            quantize_gradients(optimizer, bits=3)
        elif call == "gather":
            gather_compressed(optimizer, "sign")
        train(model, optimizer, rank, range(3))
    return flat(model)


@pytest.mark.parametrize("call", ["quantize", "gather", "shared", "decentralize"])
def test_a_script_that_calls_us_keeps_its_method(worlds: Worlds, call: str) -> None:
    common(worlds[2].run(calling_us, call, False) + worlds[2].run(calling_us, call, True))


class Halved(hvd.Compression.none):
    @staticmethod
    def decompress(tensor: Tensor, context: None) -> Tensor:
        return tensor / 2


def left_plain(rank: int, arguments: dict[str, Any]) -> str:
    plain = update_of_script(rank, arguments)
    with fresh_reports(), under_launcher() as messages:
        assert torch.equal(update_of_script(rank, arguments), plain)
    return messages.getvalue()


@pytest.mark.parametrize(
    ("arguments", "reason"), [({"op": hvd.Max}, "got hvd.Max"), ({"compression": Halved}, "got Halved")]
)
def test_an_unsupported_optimizer_trains_as_without_us(worlds: Worlds, arguments: dict[str, Any], reason: str) -> None:
    messages, quiet = worlds[2].run(left_plain, arguments)
    (warning,) = messages.splitlines()
    assert warning.startswith("decent-opt: SGD with Horovod trains uncompressed.")
    assert reason in warning
    assert quiet == ""


def refusals(rank: int) -> None:
    with mock.patch.dict(os.environ, DECENT_OPT_REQUIRE="1"), under_launcher():
        with pytest.raises(ConfigError, match=r"op must be .* got hvd\.Adasum"):
            hvd.DistributedOptimizer(sgd(net()), op=hvd.Adasum)
        with pytest.raises(ConfigError, match=r"compression must be .* got Custom"):
            horovod_optimizer(net(), type("Custom", (hvd.Compression.fp16,), {}))
    for options, message in (
        ({"algorithm": "onebit"}, "import CPDSGDMCompression"),
        ({"algorithm": "blocks", "tau": 0.5, "host_size": 2}, "host_size"),
    ):
        model = net()
        with under_launcher(**options), pytest.raises(ConfigError, match=message):
            train(model, hvd.DistributedOptimizer(sgd(model)), rank, range(1))
    _optimizer = hvd.DistributedOptimizer(sgd(net()))
    with pytest.raises(ConfigError, match="already exists"):
        enable()


def test_unsupported_scripts_raise_on_every_rank(worlds: Worlds) -> None:
    worlds[2].run(refusals)


def broadcast_before_wrapping(rank: int) -> None:
    with under_launcher():
        hvd.broadcast_optimizer_state(torch.optim.SparseAdam(nn.Embedding(4, 4, sparse=True).parameters()), root_rank=0)
        hvd.broadcast_optimizer_state(sgd(net()), root_rank=0)


def test_the_step_that_creates_the_state_is_not_training(worlds: Worlds) -> None:
    worlds[2].run(broadcast_before_wrapping)


def with_unnamed_collectives(rank: int) -> None:
    with under_launcher():
        model = net()
        optimizer = hvd.DistributedOptimizer(sgd(model))
        for _ in range(2):
            backward(model, rank)
            time.sleep(0.2 * rank)  # Rank 1's thread has started more operations by then.
            assert hvd.allreduce(torch.tensor(float(rank))) == 0.5
            assert hvd.allgather(torch.tensor([rank])).tolist() == [0, 1]
            optimizer.step()
            assert hvd.broadcast(torch.tensor(rank), 1) == 1


def on_one_rank(rank: int) -> None:
    if rank == 0:
        model = net()
        with under_launcher(timeout=0.3), pytest.raises(PeerLost, match="every rank uses decent-opt"):
            train(model, hvd.DistributedOptimizer(sgd(model)), rank, range(1))


@pytest.mark.long
def test_unnamed_collectives_and_a_rank_without_us_do_not_hang() -> None:
    pool = HorovodPool(2, timeout=60)  # The ranks' counts of operations must be equal before, and may differ after.
    try:
        pool.run(with_unnamed_collectives)
        pool.run(on_one_rank)
    finally:
        pool.close(patience=0.0)


@pytest.mark.parametrize("loses_path", [False, pytest.param(True, marks=pytest.mark.long)])
def test_horovodrun(tmp_path: Path, loses_path: bool) -> None:
    line = "import decent_opt; decent_opt.enable()" if loses_path else ""
    (tmp_path / "train.py").write_text(SCRIPT.format(line=line), "utf-8")
    command = [sys.executable, "-m", "decent_opt.cli", "run", "--config", '{"bits": 3}', "--"]
    command += ["horovodrun", "-np", "2", "--gloo", "-H", "localhost:2"]
    command += ["env", f"PYTHONPATH={Path(__file__).parents[2]}"] if loses_path else []
    messages = run(["sh", "-c", '"$@" 2>&1', "sh", *command, "python", "train.py"], tmp_path)
    assert messages.count("<stderr>:decent-opt:") == 2, messages
    assert "never became active" not in messages
    assert "SGD with Horovod: 2 ranks average their gradients with the 3-bit all-reduce" in messages
    assert "2 workers on 1 host" in messages
    assert "4 steps in total: sent" in messages
    assert "where plain Horovod sends 1.05 MB" in messages


def sparse_steps(rank: int, repeats: bool) -> Tensor:
    with under_launcher(algorithm="sparse", tau=0.5):
        torch.manual_seed(0)
        model = nn.Linear(64, 64, bias=False)
        base = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
        optimizer = hvd.DistributedOptimizer(base, model.named_parameters())
        torch.manual_seed(rank)
        for epoch in range(2):
            ranks = []
            for step in range(4 + (rank > epoch)):
                before = flat(model)
                optimizer.zero_grad()
                model(torch.randn(8, 64)).square().mean().backward()
                if repeats:
                    optimizer.synchronize()
                optimizer.step()
                ranks.append(int(torch.linalg.matrix_rank(model.weight.grad)))
                if epoch == step == 0:
                    torch.testing.assert_close(flat(model) - before, -0.1 * model.weight.grad.flatten())
            # Only the first sliced step lacks late rows. Gradients that are averaged twice are never sliced.
            assert [one == 1 for one in ranks[:4]] == [False, False, not repeats, False], (epoch, ranks)
            if epoch == 0:
                hvd.join()
                hvd.broadcast_parameters(model.state_dict(), root_rank=1)
                hvd.broadcast_optimizer_state(optimizer, root_rank=1)
    return flat(model)


@pytest.mark.parametrize("repeats", [False, True], ids=["one exchange", "step synchronizes again"])
def test_sparse_delays_slices_and_restarts_on_all_ranks_after_a_join(worlds: Worlds, repeats: bool) -> None:
    assert torch.equal(*worlds[2].run(sparse_steps, repeats))


def interrupted_steps(rank: int, call: str) -> Tensor:
    with under_launcher(algorithm="sparse", tau=0.5):
        torch.manual_seed(0)
        model = nn.Linear(64, 64, bias=False)
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model.named_parameters())
        torch.manual_seed(rank)
        for _ in range(5):
            optimizer.zero_grad()
            model(torch.randn(8, 64)).square().mean().backward()
            optimizer.step()
            getattr(hvd, call)()
    return flat(model)


@pytest.mark.parametrize("call", ["join", "init"])
def test_slices_in_flight_survive_a_call_between_steps(worlds: Worlds, call: str) -> None:
    assert torch.equal(worlds[2].run(interrupted_steps, call)[0], worlds[2].run(interrupted_steps, "rank")[1])


def fitted_steps(rank: int) -> list[bool]:
    with under_launcher(algorithm="sparse"), link(transfer=9.0):
        model = nn.Linear(64, 64, bias=False)
        optimizer = hvd.DistributedOptimizer(torch.optim.AdamW(model.parameters(), 1e-5), model.named_parameters())
        is_low_rank = []
        for _ in range(10):
            optimizer.zero_grad()
            model(torch.randn(8, 64)).square().mean().backward()
            optimizer.step()
            is_low_rank.append(int(torch.linalg.matrix_rank(model.weight.grad)) == 1)
    return is_low_rank


def test_sparse_measures_the_link_and_all_ranks_change_their_share_together(worlds: Worlds) -> None:
    assert worlds[2].run(fitted_steps) == [[False] * 8 + [True, False]] * 2
