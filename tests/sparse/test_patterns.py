"""Steps that leave the regular pattern get whole gradients, whatever each rank does."""

import random
import re
from itertools import product
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

from decent_opt.communication import DistributedTransport
from decent_opt.sparse.pattern import MAX_PAUSE, StepPattern
from tests.sparse.prescribed import SIDE, Run, local, sparse, unquantized

CLEARINGS = {
    "optimizer": lambda run: run.optimizer.zero_grad(),
    "module": lambda run: run.model.zero_grad(set_to_none=False),
    "none": lambda run: setattr(run.parameter, "grad", None),
    "in place": lambda run: run.parameter.grad.data.zero_(),
}
ENGINES = ["ddp", "fsdp2", "hsdp", "fsdp1"]


def gradients_per_task(engine, clear):
    run = Run(engine)
    seen = []
    for step in range(5):
        seen.append(run.backward(2 * step))
        clear(run)
        seen += run.train([2 * step + 1])
    return torch.stack(seen)


def gradients_after_training(engine, clear):
    run = Run(engine)
    run.train(range(3))
    seen = []
    for batch in range(4):
        seen.append(run.backward(batch))
        clear(run)
    return torch.stack(seen[1:])  # Nothing distinguishes the first pass from that of another step.


def sum_after_training(engine, _):
    run = Run(engine)
    run.train(range(3), factor=0)
    return [run.backward(batch) for batch in range(3)][-1]


def sees_plain_gradients(rank, engine, script):
    expected = script(engine, CLEARINGS["none"])
    for name, clear in CLEARINGS.items():
        with unquantized() as output:
            assert torch.equal(script(engine, clear), expected), name
        assert rank or "sparse sends whole gradients" in output.getvalue()


@pytest.mark.parametrize(
    ("script", "engine"),
    [
        *product([gradients_per_task, gradients_after_training], ENGINES),
        *product([sum_after_training], ["fsdp2", "fsdp1"]),
    ],
)
def test_passes_that_are_not_stepped_see_the_plain_gradients(own_ranks, engine, script):
    own_ranks.run(sees_plain_gradients, 2, (engine, script))


def draw_actions(generator, ranks):
    """Return what each rank does after each backward pass."""
    actions = []
    for _ in range(SIDE - 6):
        (shared,) = generator.choices(["step", "keep", "discard", None], [14, 3, 1, 1])
        actions.append([shared or generator.choice(["step", "discard", "keep"]) for _ in range(ranks)])
    return actions + [["step"] * ranks] * 6


def applied_gradients(actions):
    """Pass j has a gradient only in column j, so the sum of the applied gradients shows what became of each."""
    run = Run("fsdp2")
    applied = torch.zeros_like(run.weights)
    sliced_passes = 0
    for column, action in enumerate(actions):
        run.model(nn.functional.one_hot(torch.tensor(column), SIDE).float()).backward()
        sliced_passes += bool(local(run.parameter.grad)[:, column].min() < 1)
        if action[dist.get_rank()] == "step":
            applied += local(run.parameter.grad)
            run.optimizer.step()
        if action[dist.get_rank()] != "keep":
            list(CLEARINGS.values())[column % len(CLEARINGS)](run)
    return applied, sliced_passes


def meets_a_discard(actions, period):
    """Return whether any rank discards before all slices of the first pass have been applied."""
    for action in actions:
        if "discard" in action:
            return True
        period -= set(action) == {"step"}
        if not period:
            return False
    return True  # The run has ended too early.


def follows_drawn_actions(rank, period, seeds):
    total_sliced = 0
    for seed in seeds:
        actions = draw_actions(random.Random(seed), dist.get_world_size())
        expected, _ = applied_gradients(actions)
        with unquantized(tau=1 / period):
            applied, sliced_passes = applied_gradients(actions)
        total_sliced += sliced_passes
        # The spread keeps a third of its sum in each step, in bfloat16. Its tail never ends, so a discard cuts it.
        rounding, delay = (0, period) if period == 2 else (0.004, period + 5)
        assert applied.max() <= 1 + rounding, seed
        for column in range(SIDE - delay):
            if set(actions[column]) == {"discard"} or not meets_a_discard(actions[column:], delay):
                assert (applied - expected)[:, column].abs().max() <= rounding, (seed, column)
    assert total_sliced > 4 * len(seeds)  # Whole gradients alone would pass the checks above.


@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 30), marks=pytest.mark.long)], ids=["few", "many"])
@pytest.mark.parametrize("period", [2, 4])
def test_no_gradient_is_applied_twice_and_only_a_discard_loses_any(own_ranks, period, seeds):
    own_ranks.run(follows_drawn_actions, 2, (period, seeds), timeout=250)  # for up to 27 seeds


def one_rank_skips(rank):
    with unquantized():
        run = Run("fsdp2")
        run.train(range(3))
        run.backward(3)
        if rank:
            run.optimizer.step()
        run.optimizer.zero_grad()
        decisions = []
        for step in range(4):
            run.train([step])
            decisions.append(run.attachment.state.sparse.pattern.is_slicing)
        return decisions


def test_a_skip_on_one_rank_reaches_all_one_exchange_later(own_ranks):
    assert own_ranks.run(one_rank_skips, 2) == [[True, False, True, True]] * 2


def counts_votes(rank):
    with sparse():
        run = Run("ddp")
        run.train(range(3))
        start = DistributedTransport.start_maximum_
        with mock.patch.object(DistributedTransport, "start_maximum_", autospec=True, side_effect=start) as votes:
            run.train(range(40))
    return votes.call_count


def test_a_regular_step_votes_only_on_its_end_and_on_uncleared_gradients(own_ranks):
    assert own_ranks.run(counts_votes, 2) == [2 * 40 + 4] * 2  # The replicas are compared four times.


@pytest.mark.parametrize("every", [3, 10])
def test_a_periodic_deviation_rarely_meets_a_carry(every):
    pattern = StepPattern()
    losses = 0
    for step in range(1, 1000):
        pattern.has_deviated |= step % every == 0
        losses += pattern.has_deviated and pattern.is_slicing
        pattern.begin_exchange(has_ended=True)
        pattern.allows_slices()
    assert 0 < losses <= MAX_PAUSE.bit_length()


def logs(rank, switch):
    with mock.patch.dict("os.environ", DECENT_OPT_DEBUG=switch), sparse() as output:
        run = Run("fsdp2")
        run.train(range(2))
        run.attachment.pause()
        run.attachment.resume()
    return set(re.findall(rf"^decent-opt debug \S+ \[rank {rank}, pid \d+\] (\w+)", output.getvalue(), re.MULTILINE))


def test_the_debug_switch_logs_each_kind_of_event_on_every_rank(own_ranks):
    assert own_ranks.run(logs, 2, ("1",)) == [{"patch", "attach", "vote", "pause", "resume"}] * 2
    assert own_ranks.run(logs, 2, ("0",)) == [set()] * 2
