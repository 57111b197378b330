"""What every engine must do under the launcher, on two hosts of two ranks. `engines.py` has a driver for each."""

import gc
import logging
import sys
import weakref
from collections import Counter
from functools import partial
from types import FunctionType, MethodType, ModuleType

import pytest
import torch

from decent_opt import ConfigError
from decent_opt.collectives.memory import pools
from decent_opt.exchange.attachment import attachment_of
from decent_opt.monitoring import report
from tests.helpers.reports import messages
from tests.integrations import engine_scripts as scripts
from tests.integrations.engine_scripts import TRAINING, launched, plain, play, sent_messages
from tests.integrations.engines import DRIVERS, LR, Megatron, Toy, Zero, launcher
from tests.launcher.commands import RUN_LINE


@pytest.fixture(scope="module", params=DRIVERS, ids=repr)
def driver(request):
    if isinstance(request.param, Zero):
        pytest.importorskip("deepspeed", reason="deepspeed is not installed")
    return request.param


@pytest.fixture
def on_ranks(own_ranks, driver):
    """Return a function that calls `function(rank, driver, *args)` on four ranks."""
    return lambda function, *args: own_ranks.run(function, 4, (driver, *args))


def test_lossless_training_matches_the_plain_engine_and_counts_each_held_gradient_once(on_ranks):
    on_ranks(scripts.matches_plain, scripts.WINDOWS)


def quantized(rank, driver):
    start, (*_, expected) = plain(driver, TRAINING)
    with launched(driver) as (run, output):
        play(run, TRAINING)
        weights = run.weights()
        report._finish_at_exit()
    return weights, (weights - start - expected).norm() / expected.norm(), output.getvalue()


def test_four_bits_train_alike_on_identical_replicas_and_are_announced_once(on_ranks, driver):
    weights, errors, (printed, *others) = zip(*on_ranks(quantized), strict=True)
    assert all(torch.equal(weights[0], other) for other in weights)
    assert 0.01 < errors[0] < 0.15  # The codec's error is 0.1.
    (announcement,) = [text for text in messages(printed) if "4-bit all-reduce" in text or RUN_LINE.search(text)]
    assert "4-bit all-reduce" in announcement and RUN_LINE.search(announcement)
    assert "2 steps in total" in printed
    assert f"where plain {driver.name} sends" in printed
    assert not any("decent-opt" in text for text in others)


def traffic_of(run, script):
    """Return the bytes that a script sends between hosts, and the number of records that it adds."""
    monitor = attachment_of(run.model).monitor
    sent = monitor.bytes_sent
    records = len(monitor.records)
    play(run, script)
    return monitor.bytes_sent - sent, len(monitor.records) - records


def crosses_once(rank, driver):
    with launched(driver) as (run, _):
        run.set_lr(0.0)  # so that weights cross only in the first step
        play(run, "l l ")
        single, _ = traffic_of(run, "l ")
        assert single > 0
        for script in ("mml ", "(l )ml "):
            assert traffic_of(run, script) == (pytest.approx(single, rel=0.2), 1), script  # The rest is checksums.


def test_gradients_cross_once_per_step_and_again_after_a_pause(on_ranks):
    on_ranks(crosses_once)


def deleted_while_holding(rank, driver):
    others = set(pools)
    with launched(driver) as (run, _):
        play(run, "l m")
        attachment = weakref.ref(attachment_of(run.model))
        run.destroy()
        gc.collect()
        assert not any(pool.nbytes for pool in set(pools) - others)
        is_freed = attachment() is None
    assert is_freed or (isinstance(driver, Zero) and plain_engine_leaks(driver))


def plain_engine_leaks(driver):
    """Return whether the engine outlives `destroy()` even without decent-opt, as ZeRO-3 does in DeepSpeed 0.18."""
    run = driver.start()
    play(run, "l m")
    engine = weakref.ref(run.model)
    run.destroy()
    gc.collect()
    return engine() is not None


def test_memory_is_freed_with_the_model(on_ranks):
    on_ranks(deleted_while_holding)


def test_pausing_and_resuming_changes_no_result(on_ranks):
    on_ranks(scripts.pauses_and_resumes)


def counted(rank, driver):
    numbers = []
    with launched(driver, lossless=True) as (run, _):
        run.set_lr(0.0)  # so that skipping does not make replicas differ
        probe = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))])
        for script in ("l ", "mml ", "mlk", "l ", "(ml ", "lk", "l ", "m)l ", "m(l ", ")l "):
            for action in script:
                if action == "k":  # a step that rank 1 skips
                    run.step_or_skip(skips=rank == 1)
                else:
                    play(run, action)
                if numbers and rank == 0 and not isinstance(driver, Toy):  # Toy has master weights.
                    probe.step()
            numbers.append(attachment_of(run.model).steps.number)
    return numbers


def test_all_ranks_count_the_same_steps_with_accumulation_a_skipped_step_and_a_pause(on_ranks):
    assert on_ranks(counted) == [list(range(1, 11))] * 4


def assert_trains_as_plain(run, start, expected):
    with sent_messages() as sizes:
        scripts.assert_close([*play(run, TRAINING), run.weights() - start], expected, tolerance=0)
    assert not sizes


def paused_from_the_start(rank, driver):
    reference = plain(driver, TRAINING)
    with launched(driver) as (run, _):
        run.loss(0)  # DDP and FSDP are attached in their first forward pass.
        attachment_of(run.model).pause()
        assert_trains_as_plain(run, *reference)


def test_a_run_that_is_paused_from_the_start_is_bit_identical_to_the_plain_one(on_ranks):
    on_ranks(paused_from_the_start)


def closed(rank, driver):
    reference = plain(driver, TRAINING)
    with launched(driver) as (run, _):
        run.set_lr(0.0)
        play(run, "l m")
        attachment = attachment_of(run.model)
        during = our_entries(run.model)
        attachment.close()
        attachment.resume()
        assert not attachment.is_active
        assert attachment_of(run.model) is None
        left = our_entries(run.model)
        assert left < during
        assert left <= set(driver.permanent), left
        play(run, "l ")
        run.set_lr(LR)
        assert_trains_as_plain(run, *reference)


def test_closing_restores_the_engine_which_then_trains_bit_identically(on_ranks):
    on_ranks(closed)


def attached_again(rank, driver):
    calls = []
    with launched(driver) as (run, _):
        run.set_lr(0.0)
        for _ in range(2):
            play(run, "m")
            earlier = attachment_of(run.model)
            run.attach(earlier.config)
            assert attachment_of(run.model).is_active and not earlier.is_active
            assert earlier.sharded.memory.nbytes == 0
            play(run, "l ")
            calls.append(our_calls(run))
    assert calls[0] >= calls[1] > Counter(), calls[1] - calls[0]  # ZeRO-3 learns to merge its all-gathers.


def our_calls(run):
    """Return how often a step calls each function of the integrations."""
    calls = Counter()

    def count(frame, event, _):
        module = frame.f_globals.get("__name__", "")
        if event == "call" and module.startswith("decent_opt.integrations"):
            calls[module, frame.f_code.co_name] += 1

    sys.setprofile(count)
    try:
        play(run, "l ")
    finally:
        sys.setprofile(None)
    return calls


def test_attaching_again_leaves_one_wrapper(on_ranks):
    on_ranks(attached_again)


def our_entries(model):
    """Return the names of the attributes that contain an object of decent-opt, in all objects that a model has."""
    names = set()
    seen = set()
    pending = [("", model)]
    while pending:
        name, value = pending.pop()
        if is_ours(value):
            names.add(name)
        elif id(value) not in seen and not isinstance(value, type | ModuleType | FunctionType | logging.Logger):
            seen.add(id(value))
            if isinstance(value, dict | list | tuple | set):
                pending += [(name, item) for item in (value.values() if isinstance(value, dict) else value)]
            elif isinstance(value, partial):
                pending += [(name, item) for item in (value.func, *value.args)]
            else:
                pending += getattr(value, "__dict__", {}).items()
    return names


def is_ours(value):
    if isinstance(value, MethodType):
        return is_ours(value.__self__) or is_ours(value.__func__)
    # `wraps` copies `__module__`, so only a function's globals tell where it was written.
    module = value.__globals__["__name__"] if isinstance(value, FunctionType) else type(value).__module__
    return module.startswith("decent_opt")


def with_local_steps(rank):
    with launcher(algorithm="onebit"), pytest.raises(ConfigError, match=r'must be "allreduce" .* for Megatron'):
        Megatron().start()


def test_megatron_accepts_only_the_default_method(own_ranks):
    own_ranks.run(with_local_steps, 4)
