"""FSDP1 scripts under the launcher's patches, on two hosts of two ranks, compared with the same script without them."""

import gc
import weakref
from contextlib import nullcontext
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.algorithms._comm_hooks import default_hooks
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel as FSDP
from torch.distributed.fsdp import MixedPrecision, StateDictType

from decent_opt.allreduce.sharded import fast_path
from decent_opt.allreduce.sharded.group import ShardGroup
from decent_opt.errors import ConfigError, Disagreement
from decent_opt.exchange.attachment import attachment_of
from decent_opt.integrations._internal.fsdp1 import adapter
from decent_opt.monitoring import report
from tests.integrations.engines import flat, launcher
from tests.integrations.fsdp1.small_fsdp1 import BF16, FLAT, OFFLOAD, Model, as_on_gpus, build, long, loss_of


@as_on_gpus()
def gradient_of(model):
    model.zero_grad()
    loss_of(model, 0).backward()
    return flat(parameter.grad for parameter in model.parameters())


@as_on_gpus()
def script(model):
    """Return all that a script observes while it accumulates in both ways, clips, edits, saves and loads."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.5)
    with torch.no_grad():
        seen = [loss_of(model, 99)]
    start = {name: value.clone() for name, value in model.state_dict().items()}
    for step in range(4):
        with model.no_sync() if step == 1 else nullcontext():
            loss_of(model, 2 * step).backward()
        seen.append(loss_of(model, 2 * step + 1, optional=step != 2))
        seen[-1].backward()
        seen.append(model.clip_grad_norm_(0.1))
        optimizer.step()
        optimizer.zero_grad()
        if step == 0:
            with FSDP.summon_full_params(model, writeback=True), torch.no_grad():
                model.frozen[0].weight.mul_(1.5)
        if step == 2:
            model.load_state_dict(start)
    return flat([*seen, *model.state_dict().values()])


def lossless(rank, strategy, settings, host_size):
    expected = script(build(strategy, **settings))
    with launcher(lossless=True, host_size=host_size) as output, mock.patch.object(fast_path, "STRICT_STEPS", 1):
        model = build(strategy, **settings)
        # Only the order of the sums differs.
        torch.testing.assert_close(script(model), expected, atol=1e-6, rtol=1e-5)
    monitor = attachment_of(model).monitor
    assert len(monitor.records) == 7  # one for each backward pass outside `no_sync`
    assert monitor.bytes_sent > 0
    assert output.getvalue().count("Model with FSDP1: 4 ranks") == (rank == 0)


@pytest.mark.parametrize(
    ("strategy", "settings", "host_size"),
    [
        ("FULL_SHARD", {"frozen": ["body.0.weight", "optional.0.weight"]}, 2),
        ("SHARD_GRAD_OP", FLAT, 2),
        ("HYBRID_SHARD", {"frozen": ["body.0.weight", "optional.0.weight"]}, 2),
        ("NO_SHARD", FLAT, 2),
        long("FULL_SHARD", FLAT | {"forward_prefetch": True}, 1),
        long("FULL_SHARD", OFFLOAD, 2),
        long("SHARD_GRAD_OP", {}, 2),
        long("_HYBRID_SHARD_ZERO2", FLAT, 1),
        long("NO_SHARD", {"frozen": ["body.2.weight"]}, 2),
    ],
    ids=str,
)
def test_lossless_training_equals_the_plain_script(own_ranks, strategy, settings, host_size):
    own_ranks.run(lossless, 4, (strategy, settings, host_size))


def with_own_hook(rank, settings):
    def summing_hook(state, gradient, output):
        dist.reduce_scatter_tensor(output, gradient)

    def run():
        model = build(**settings)
        gradient_of(model)
        model.zero_grad()
        model.register_comm_hook(None, summing_hook)
        return script(model)

    expected = run()
    adapter._warn_of_plain.cache_clear()
    with launcher(), mock.patch.object(adapter.logger, "warning") as warning:
        assert torch.equal(run(), expected)
    assert str(warning.call_args_list).count("summing_hook") == (rank == 0)


@pytest.mark.parametrize("settings", [BF16, long(BF16 | FLAT | OFFLOAD)], ids=["bf16", "offloaded"])
def test_a_scripts_own_hook_is_kept_and_training_is_then_bit_identical(own_ranks, settings):
    own_ranks.run(with_own_hook, 4, (settings,))


def quantized(rank, strategy, settings, has_hook):
    def hooked():
        model = build(strategy, **settings)
        if has_hook:
            state = default_hooks.LowPrecisionState(dist.group.WORLD)
            model.register_comm_hook(state, default_hooks.bf16_compress_hook)
        return model

    expected = gradient_of(hooked())
    with launcher():
        model = hooked()
        gradient_of(model)  # This fills the cache.
        monitor = attachment_of(model).monitor
        before = monitor.bytes_sent
        found = gradient_of(model)
    return found, expected, monitor.bytes_sent - before


@pytest.mark.parametrize(
    ("strategy", "settings", "has_hook", "replicas"),
    [
        ("FULL_SHARD", BF16, False, 1),
        ("FULL_SHARD", {"frozen": ["body.0.weight"]}, True, 1),
        ("HYBRID_SHARD", BF16 | FLAT, False, 2),
        long("SHARD_GRAD_OP", {"mixed_precision": MixedPrecision(torch.float16, torch.float32)}, False, 1),
        long("NO_SHARD", {}, False, 4),
    ],
    ids=["bf16", "torch's hook", "hybrid", "fp16", "no shards"],
)
def test_trained_gradients_cross_hosts_at_four_bits(own_ranks, strategy, settings, has_hook, replicas):
    found, expected, sent = zip(*own_ranks.run(quantized, 4, (strategy, settings, has_hook)), strict=True)
    assert 0.01 < (flat(found) - flat(expected)).norm() / flat(expected).norm() < 0.12  # The codec's error is 0.1.
    first, *others = flat(found).chunk(replicas)
    assert all(torch.equal(first, other) for other in others)
    # Replicas send in both directions. Scales, vectors and padding add to the 4 bits of such small matrices.
    assert 4 < 8 * sum(sent) / (len(first) * min(replicas, 2)) < 5.5


def steps_of(model, steps, edit=False):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in steps:
        if step == 3:
            for parameter in model.optional.parameters():
                parameter.data = parameter.data * 1.1  # as when a script swaps in a moving average
        loss_of(model, step, optional=step != 2, edit=edit).backward()
        optimizer.step()
        optimizer.zero_grad()
    return flat(model.parameters())


def on_the_fast_path(rank):
    with launcher(strict_cache=True):
        expected = steps_of(build(**BF16), range(5))
    with launcher(), mock.patch.object(fast_path, "STRICT_STEPS", 1):
        model = build(**BF16)
        steps_of(model, range(2))
        with mock.patch.object(ShardGroup, "exchange_checksums", side_effect=AssertionError):
            assert torch.equal(steps_of(model, range(2, 5)), expected)
        with pytest.raises(Disagreement, match="Set strict_cache=True"):
            steps_of(model, range(1), edit=True)


def test_the_fast_path_sees_replaced_parameters_and_guards_against_late_edits(own_ranks):
    own_ranks.run(on_the_fast_path, 4)


def with_moved_shards(rank, settings):
    def run(moves):
        model = build(**BF16, **settings)
        for step in range(3):
            steps_of(model, [step])
            with torch.no_grad():
                loss_of(model, step)
            model._handle.reshard(True)
            for handle in model._all_handles if moves else []:  # as verl does around generation
                before = handle.flat_param.data
                handle.flat_param_to("cpu", copy=True)
                handle.flat_param._local_shard = handle.flat_param.data
                before.fill_(torch.nan)
        return flat(model.parameters())

    with launcher(strict_cache=True):
        expected = run(moves=False)
    with launcher(), mock.patch.object(fast_path, "STRICT_STEPS", 1):
        assert torch.equal(run(moves=True), expected)


@pytest.mark.parametrize("settings", [FLAT, long({})], ids=str)
def test_a_script_may_offload_and_reload_the_flat_parameters(own_ranks, settings):
    own_ranks.run(with_moved_shards, 4, (settings,))


def resumed_from_shards(rank, folder, has_mesh):
    settings = {"device_mesh": init_device_mesh("cpu", (4,))} if has_mesh else BF16 | FLAT

    def state_of(model):
        FSDP.set_state_dict_type(model, StateDictType.SHARDED_STATE_DICT)
        return model.state_dict()

    def load(model):
        state = state_of(model)
        dcp.load(state, checkpoint_id=folder)
        model.load_state_dict(state)
        return model

    with launcher(), mock.patch.object(fast_path, "STRICT_STEPS", 1):
        model = build(**settings)
        saved = steps_of(model, range(2))
        dcp.save(state_of(model), checkpoint_id=folder)
        expected = steps_of(model, range(4, 6))
        for resumed in (model, build(**settings)):
            assert torch.equal(steps_of(load(resumed), range(4, 6)), expected)
    assert torch.equal(flat(load(build(**settings)).parameters()), saved)


@pytest.mark.long
@pytest.mark.parametrize("has_mesh", [False, True])
def test_a_sharded_state_dict_resumes_bit_exactly(own_ranks, tmp_path, has_mesh):
    own_ranks.run(resumed_from_shards, 4, (tmp_path, has_mesh))


@torch.inference_mode()
def evaluated(model):
    return loss_of(model.eval(), 0)


def reference_model(rank):
    expected = evaluated(build(**BF16))
    with launcher(micro_batches=2):  # The option may be meant for another model.
        model = build(**BF16)
        sent = set()
        for _ in range(3):
            assert evaluated(model) == expected
            sent.add(attachment_of(model).sharded.active[0].weights.sent_bytes)
        assert len(sent) == 1
        memory = weakref.ref(attachment_of(model).sharded.memory)
        del model
        gc.collect()
        assert memory() is None
    with launcher(algorithm="onebit") as output:
        assert evaluated(build(**BF16)) == expected
    assert ("left alone: Model" in output.getvalue()) == (rank == 0)


def test_a_reference_model_is_sent_once_and_its_cache_is_freed_with_it(own_ranks):
    own_ranks.run(reference_model, 4)


def evaluated_by_one_replica(rank):
    with launcher():
        model = build("HYBRID_SHARD")
        if rank < 2:
            with torch.no_grad():
                loss_of(model.eval(), 0)
        gradient_of(model.train())
    assert attachment_of(model).monitor.bytes_sent > 0


def test_one_replica_may_evaluate_alone_before_training(own_ranks):
    own_ranks.run(evaluated_by_one_replica, 4)


def compiled(rank):
    def run():
        model = torch.compile(FSDP(Model().body, device_id=torch.device("cpu"), use_orig_params=True), backend="eager")
        for step in range(2):
            model(torch.full((2, 127), (rank + step) / 4)).square().mean().backward()
        return model, flat(parameter.grad for parameter in model.parameters())

    _, expected = run()
    with launcher(lossless=True):
        model, found = run()
    torch.testing.assert_close(found, expected)
    assert len(attachment_of(model).monitor.records) == 2


@pytest.mark.long
def test_a_compiled_model_is_compressed(own_ranks):
    own_ranks.run(compiled, 4)


def on_one_host(rank):
    expected = gradient_of(build())
    with launcher(host_size=4) as output:
        assert torch.equal(gradient_of(build()), expected)
    assert ("trains with plain FSDP1" in output.getvalue()) == (rank == 0)


def test_shards_on_one_host_are_left_alone(own_ranks):
    own_ranks.run(on_one_host, 4)


def own_hook(state, gradient):
    dist.all_reduce(gradient)


@as_on_gpus()
def reported(rank, strategy, hook):
    with launcher() as output:
        evaluated(build(strategy))  # a reference model
        model = build(strategy)
        if hook is not None:
            model.register_comm_hook(None, hook)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for micro in range(4):
            loss_of(model, micro).backward()
            if micro % 2:
                optimizer.step()
        report._finish_at_exit()
    return output.getvalue()


@pytest.mark.parametrize("strategy", ["FULL_SHARD", "HYBRID_SHARD"])
def test_the_report_compares_optimizer_steps_with_fsdp1(own_ranks, strategy):
    printed, *_ = own_ranks.run(reported, 4, (strategy, None))
    assert printed.count("4-bit all-reduce") == 1
    assert "2 steps in total" in printed
    assert "where plain FSDP1 sends" in printed


def test_the_report_announces_nothing_if_a_hook_reduces_the_gradients(own_ranks):
    printed, *_ = own_ranks.run(reported, 4, ("NO_SHARD", own_hook))
    assert printed.count("gradients are not compressed") == 1
    assert "4-bit" not in printed


def refused(rank, name, value):
    others = {"estimator": "unbiased"} if value == "blocks" else {}  # FSDP1 supports cyclic blocks, its default.
    with launcher(**{name: value}, **others), pytest.raises(ConfigError, match=f"^{name} must be .* with FSDP1"):
        gradient_of(build())


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("algorithm", "onebit"),
        ("algorithm", "blocks"),
        ("shard_group_size", "host"),
        ("buffers", "broadcast"),
        ("sync_init", True),
    ],
)
def test_an_option_that_cannot_apply_raises_on_every_rank(own_ranks, name, value):
    own_ranks.run(refused, 4, (name, value))
