"""FSDP1 under the option `micro_batches`, on two hosts of two ranks: a script always sees the complete gradients."""

import copy
import os
import pickle
from contextlib import contextmanager
from unittest import mock

import pytest
import torch
from torch import nn
from torch.distributed.algorithms._comm_hooks import default_hooks
from torch.distributed.fsdp import FullyShardedDataParallel as FSDP
from torch.distributed.fsdp import MixedPrecision
from torch.distributed.optim import _apply_optimizer_in_backward

from decent_opt.errors import Disagreement, PeerLost
from decent_opt.exchange.attachment import attachment_of
from decent_opt.integrations._internal.fsdp1 import adapter
from decent_opt.testing import RankPool
from tests.integrations.engine_scripts import assert_close
from tests.integrations.engines import flat, launcher
from tests.integrations.fsdp1.small_fsdp1 import FLAT, OFFLOAD, as_on_gpus, build, long, loss_of

MASTER_SUMS = {"mixed_precision": MixedPrecision(torch.bfloat16, torch.float32)}


def gradients_of(model):
    return flat(parameter.grad for parameter in model.parameters())


def is_holding(model):
    return attachment_of(model).sharded.is_holding


class Interruptions:
    """What a script may do after a micro-batch. Each method returns what it sees, if anything."""

    def __init__(self, model):
        self.model = model
        self.parameters = list(model.parameters())
        self.optimizer = torch.optim.SGD(self.parameters, lr=0.0)  # Rounding must not reach bf16 weights.

    def read(self):
        return gradients_of(self.model)

    def clip(self):
        return self.model.clip_grad_norm_(0.01)

    def summon(self):
        if self.model._use_orig_params:
            with FSDP.summon_full_params(self.model, with_grads=True):
                return gradients_of(self.model)
        return None

    def save(self):
        return flat(self.model.state_dict().values())

    def discard(self):
        self.model.zero_grad()

    def zero(self):
        self.optimizer.zero_grad(set_to_none=False)

    def discard_before_backward(self):
        loss = loss_of(self.model, 10)
        self.optimizer.zero_grad()
        loss.backward()

    def discard_inside_forward(self):
        with self.model.head.register_forward_hook(lambda *_: self.optimizer.zero_grad(set_to_none=False)):
            loss_of(self.model, 11).backward()

    def defer(self):
        with self.model.no_sync():
            loss_of(self.model, 12).backward()

    def skip_unit(self):
        loss_of(self.model, 13, optional=False).backward()

    def bypass_parameters(self):
        """FSDP1 enters the unit, finds no gradient, and drops the flat parameter's."""
        with self.model.optional[0].register_forward_hook(lambda module, inputs, output: 2 * inputs[0]):
            loss_of(self.model, 14).backward()

    def exceed_count(self):
        for micro in range(15, 19):
            loss_of(self.model, micro).backward()

    def evaluate(self):
        with torch.no_grad():
            return loss_of(self.model, 19)

    def move_gradients(self):
        for parameter in self.parameters:
            if parameter.grad is not None:
                parameter.grad = parameter.grad.clone()

    def move_shards(self):
        for handle in self.model._all_handles:  # as verl does around generation
            handle.flat_param_to("cpu", copy=True)
            handle.flat_param._local_shard = handle.flat_param.data

    def step(self):
        self.optimizer.step()


def interrupted(model):
    """Return all that a script observes if each interruption follows the first of two micro-batches."""
    interruptions = Interruptions(model)
    seen = []
    for name in (name for name in vars(Interruptions) if not name.startswith("_")):
        loss_of(model, 0).backward()
        seen.append(flat([getattr(interruptions, name)()]))
        loss_of(model, 1).backward()
        seen.append(gradients_of(model))
        model.zero_grad()
    return seen


def matches_plain(rank, strategy, settings):
    expected = interrupted(build(strategy, **settings))
    with launcher(lossless=True, micro_batches=4):
        assert_close(interrupted(build(strategy, **settings)), expected, 1e-5)  # Only the order of the sums differs.


@pytest.mark.parametrize(
    ("strategy", "settings"),
    [
        ("FULL_SHARD", MASTER_SUMS | FLAT),
        ("FULL_SHARD", {"frozen": ["body.0.weight"]}),
        long("SHARD_GRAD_OP", MASTER_SUMS),
        long("SHARD_GRAD_OP", FLAT),
    ],
    ids=["verl", "original parameters", "unsharded, original", "unsharded, flat"],
)
def test_a_script_sees_the_same_gradients_as_with_plain_fsdp1(own_ranks, strategy, settings):
    own_ranks.run(matches_plain, 4, (strategy, settings))


@contextmanager
def frozen(*parameters):
    trained = [parameter for parameter in parameters if parameter.requires_grad]
    for parameter in trained:
        parameter.requires_grad_(False)
    yield
    for parameter in trained:
        parameter.requires_grad_(True)


def reference_pass(model):
    with frozen(*model.parameters()), torch.no_grad():
        loss_of(model, 2)


def reference_pass_with_one_frozen(model):
    """Rank 0 owns nothing else of the unit and frees its sum, rank 1 zeroes a part, and the others keep theirs."""
    with frozen(model.body[0].weight), torch.no_grad():
        loss_of(model, 2)


def train_with_one_frozen(model):
    with frozen(model.head.weight):
        loss_of(model, 2).backward()


def train_with_unit_frozen(model):
    with frozen(*model.optional.parameters()):
        loss_of(model, 2).backward()


def freeze_for_backward(model):
    weight = model.optional[0].weight
    loss = loss_of(model, 2)
    with frozen(weight):
        loss.backward()


def freeze_skipped_unit(model):
    """FSDP1 keeps this sum."""
    with frozen(*model.optional.parameters()):
        loss_of(model, 2, optional=False).backward()


def replace_parameter(model):
    model.optional[0].bias = nn.Parameter(model.optional[0].bias.detach().clone())  # Only the last rank owns it.


def drops_like_plain(rank, change, strategy="FULL_SHARD"):
    def run():
        model = build(strategy)
        seen = []
        for later in range(3):  # The script reads at once, before the last micro-batch, or after it.
            loss_of(model, 0).backward()
            change(model)
            for micro in range(later):
                loss_of(model, 3 + micro).backward()
            seen.append(gradients_of(model))
            model.zero_grad()
        return seen

    expected = run()
    with launcher(lossless=True, micro_batches=3):
        assert_close(run(), expected)


@pytest.mark.parametrize("strategy", ["FULL_SHARD", long("SHARD_GRAD_OP")])
@pytest.mark.parametrize(
    "change",
    [
        reference_pass,
        reference_pass_with_one_frozen,
        train_with_one_frozen,
        train_with_unit_frozen,
        freeze_for_backward,
        freeze_skipped_unit,
        replace_parameter,
    ],
)
def test_held_gradients_are_dropped_exactly_when_fsdp1_drops_its_own(own_ranks, change, strategy):
    own_ranks.run(drops_like_plain, 4, (change, strategy))


def drops_without_writeback(rank):
    with mock.patch.dict(os.environ, FSDP_SKIP_WRITEBACK_CHECK="1"):
        drops_like_plain(rank, reference_pass_with_one_frozen)


def test_a_sum_that_only_some_ranks_drop_matches_plain_fsdp1(own_ranks):
    own_ranks.run(drops_without_writeback, 4)


def holds_the_rest(rank):
    with launcher(micro_batches=3):
        model = build()
        loss_of(model, 0).backward()
        reference_pass_with_one_frozen(model)
        assert is_holding(model)
        reference_pass(model)
        assert not is_holding(model)
        assert {type(parameter) for parameter in model.parameters()} == {nn.Parameter}


def test_freezing_a_parameter_leaves_the_other_gradients_held(own_ranks):
    own_ranks.run(holds_the_rest, 4)


def holds_until_needed(rank, settings):
    with launcher(micro_batches=3):
        model = build(**settings)
        holding = []
        for micro in range(5):
            loss_of(model, micro, optional=micro not in (1, 2)).backward()
            holding.append(is_holding(model))
        assert holding == [True, True, False, True, True]

        parameters = list(model.parameters())
        copies = [copy.deepcopy(parameters[0]), pickle.loads(pickle.dumps(model.module.head.weight))]
        Interruptions(model).save()
        assert is_holding(model)
        model.clip_grad_norm_(1.0)
        assert not is_holding(model)
        assert {type(one) for one in (*parameters, *copies)} <= {nn.Parameter, torch.Tensor}
        assert len(attachment_of(model).monitor.records) == 2


@pytest.mark.parametrize("settings", [FLAT, {}], ids=str)
def test_gradients_are_held_until_the_last_micro_batch_or_an_access(own_ranks, settings):
    own_ranks.run(holds_until_needed, 4, (settings,))


def read_in_a_backward_hook(rank):
    def run():
        model = build()
        weight = model.body[0].weight
        seen = []
        loss_of(model, 0).backward()
        model.head.register_full_backward_hook(lambda *_: seen.append(flat([weight.grad])))
        loss_of(model, 1).backward()
        return [*seen, gradients_of(model)]

    expected = run()
    with launcher(lossless=True, micro_batches=4):
        assert_close(run(), expected)


def test_a_backward_hook_sees_the_earlier_micro_batches(own_ranks):
    own_ranks.run(read_in_a_backward_hook, 4)


class Tagged(nn.Parameter):
    """Another library's subclass."""


OBSTACLES = {
    "the sharding strategy HYBRID_SHARD": {"strategy": "HYBRID_SHARD"},
    "CPU offloading": OFFLOAD,
    "keep_low_precision_grads": {"mixed_precision": MixedPrecision(torch.float32, keep_low_precision_grads=True)},
    "an optimizer in the backward pass": {},
    "a communication hook": {},
    "a subclass of Parameter": {},
}


@as_on_gpus()
def cannot_hold(rank, setting):
    def run():
        model = build(**OBSTACLES[setting])
        if "optimizer" in setting:
            trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
            _apply_optimizer_in_backward(torch.optim.SGD, trained, {"lr": 0.1}, register_hook=False)
        elif "hook" in setting:
            model.register_comm_hook(default_hooks.DefaultState(model.process_group), default_hooks.reduce_scatter_hook)
        elif "subclass" in setting:
            for parameter in model.parameters():
                parameter.__class__ = Tagged
        for micro in range(2):
            loss_of(model, micro).backward()
            assert attachment_of(model) is None or not is_holding(model)
        return [gradients_of(model), flat(model.parameters())]

    expected = run()
    adapter._warn_of_sending.cache_clear()
    with launcher(lossless=True, micro_batches=3, host_size=1), mock.patch.object(adapter.logger, "warning") as warning:
        assert_close(run(), expected)
    assert str(warning.call_args_list).count(setting) == (rank == 0)


@pytest.mark.parametrize("setting", OBSTACLES)
def test_other_settings_send_in_every_micro_batch_and_say_so(own_ranks, setting):
    own_ranks.run(cannot_hold, 4, (setting,))


def advised(rank):
    with launcher() as output:
        model = build()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for micro in range(9):
            loss_of(model, micro).backward()
            if micro % 2:
                optimizer.step()
    return output.getvalue()


def test_the_report_advises_the_option(own_ranks):
    printed, *_ = own_ranks.run(advised, 4)
    assert "gradients cross the network 2 times per optimizer step" in printed


def compiled(rank):
    def run():
        torch.manual_seed(0)
        layers = nn.Sequential(nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 32))
        model = FSDP(layers, device_id=torch.device("cpu"), use_orig_params=True)
        forward = torch.compile(model, backend="eager")
        step = torch.compile(torch.optim.SGD(model.parameters(), lr=0.1).step, backend="eager")
        start = flat(model.parameters())
        for micro in range(7):  # Steps of three micro-batches and of two.
            forward(torch.full((2, 32), (rank + micro) / 8)).square().mean().backward()
            assert attachment_of(model) is None or is_holding(model) == (micro != 2)
            if micro in (2, 4, 6):
                step()
                model.zero_grad()
        return [flat(model.parameters()) - start]

    expected = run()
    with launcher(lossless=True, micro_batches=3):
        assert_close(run(), expected)


@pytest.mark.long
def test_a_compiled_model_holds_and_a_compiled_step_completes(own_ranks):
    own_ranks.run(compiled, 4)


def read_on_one_rank(rank):
    with launcher(micro_batches=2, timeout=10):
        model = build()
        loss_of(model, 0).backward()
        with pytest.raises((Disagreement, PeerLost)) as error:
            gradients_of(model) if rank == 0 else loss_of(model, 1).backward()
    return str(error.value)


@pytest.mark.long
def test_an_access_on_one_rank_raises_and_names_the_option():
    with RankPool(timeout=120) as pool:  # Its connections are unusable afterward.
        assert "micro_batches=1" in pool.run(read_on_one_rank, 4)[0]
