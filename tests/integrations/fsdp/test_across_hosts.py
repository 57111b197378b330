"""FSDP2 models that are sharded across hosts, compared with the same script without decent-opt."""

import contextlib
import io
import os
import re
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed._composable import checkpoint as recompute
from torch.distributed.fsdp import CPUOffloadPolicy, FSDPModule, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import Shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

from decent_opt import DecentError, checkpoint, decentralize
from decent_opt.allreduce.sharded import fast_path
from decent_opt.allreduce.sharded.group import ShardGroup
from decent_opt.allreduce.sharded.reduce_scatter import QuantizedReduceScatter
from decent_opt.communication.distributed import DistributedTransport
from decent_opt.config import DecentConfig
from decent_opt.errors import Disagreement
from decent_opt.integrations._internal.fsdp import adapter
from decent_opt.integrations._internal.fsdp.allreduce import compress_as_sharded
from decent_opt.testing import RankPool
from tests.helpers.native_path import native_path, natively
from tests.helpers.reports import fresh_reports
from tests.integrations.engines import Model, flat, mesh_of

BF16 = {"mp_policy": MixedPrecisionPolicy(torch.bfloat16)}


def build(layout="1-D", **options):
    model = Model()
    shape = {"(1, N)": (1, 4), "HSDP": (2, 2), "tensor parallel": (2, 2)}.get(layout, (dist.get_world_size(),))
    mesh = mesh_of(dist.group.WORLD, shape)
    model.data_rank = dist.get_rank()
    if layout == "tensor parallel":
        parallelize_module(model.body, mesh["inner"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
        mesh = mesh["outer"]
        model.data_rank //= 2
    if layout == "mixed dtypes":
        model.optional.table = nn.Parameter(torch.ones(16, dtype=torch.bfloat16), requires_grad=False)
    if layout == "columns":
        options["shard_placement_fn"] = lambda parameter: Shard(parameter.dim() - 1)
    for module in (model.body, model.frozen, model.optional, model):
        fully_shard(module, mesh=mesh, **options)
    return model


def compress(model, **options):
    return compress_as_sharded(model, DecentConfig(**{"algorithm": "allreduce", "host_size": 2, **options})).allreduce


def loss_of(model, micro, optional=True, edit=False):
    x = torch.randn(16, 48, generator=torch.Generator().manual_seed(100 * micro + model.data_rank))
    return (model(x, optional, edit).float() - x[:, :5]).square().mean()


def editing_script(model):
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    start = {name: value.clone() for name, value in model.state_dict().items()}
    losses = []
    for step in range(5):
        if step == 1 and dist.get_rank() == 2:
            model.frozen.weight.data.to_local()[0, 0] += 1
        if step == 3:
            model.load_state_dict(start)
        losses.append(loss_of(model, step, edit=step % 2 == 0))
        losses[-1].backward()
        optimizer.step()
        optimizer.zero_grad()
    return torch.cat([torch.stack(losses).detach(), flat(model.parameters())])


def only_the_all_gather(rank, host_size, options):
    model = build(**options)
    allreduce = compress(model, host_size=host_size)

    def plain(*_, output_tensor, input_tensor, **arguments):
        dist.reduce_scatter_tensor(output_tensor, input_tensor, **arguments)

    with mock.patch.object(adapter, "reduce_scatter", plain):
        assert torch.equal(editing_script(model), editing_script(build(**options)))
    assert allreduce.monitor.bytes_sent > 0


@pytest.mark.parametrize(
    ("world", "host_size", "options"), [(4, 2, BF16), (4, 1, {"reshard_after_forward": 2}), (3, 1, BF16)], ids=str
)
def test_with_only_the_all_gather_training_is_bit_identical(own_ranks, world, host_size, options):
    own_ranks.run(only_the_all_gather, world, (host_size, options))


def steps_of(model, steps, edit=False):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in steps:
        if dist.get_rank() == 2:
            model.frozen.weight.data.to_local()[0, 0] += 0.1
        for micro in range(2):
            loss_of(model, 2 * step + micro, optional=step != 2, edit=edit).backward()
        optimizer.step()
        optimizer.zero_grad()
    return flat(model.parameters())


def on_the_fast_path(rank, options):
    strict, fast, editing = (build(**options) for _ in range(3))
    for model in (strict, fast, editing):
        compress(model, strict_cache=model is strict, micro_batches=2)
        recompute(model.body[0])
    with mock.patch.object(fast_path, "STRICT_STEPS", 2):
        expected = steps_of(strict, range(4))
        steps_of(fast, range(2))
        with mock.patch.object(ShardGroup, "exchange_checksums", side_effect=AssertionError):
            assert torch.equal(steps_of(fast, range(2, 4)), expected)
        steps_of(editing, range(3), edit=True)
        steps_of(strict, range(1), edit=True)
        with pytest.raises(Disagreement, match="Set strict_cache=True"):
            steps_of(fast, range(1), edit=True)


@pytest.mark.parametrize(
    "options",
    [
        BF16,
        pytest.param({"offload_policy": CPUOffloadPolicy(pin_memory=False)}, marks=pytest.mark.long),
        pytest.param({"layout": "mixed dtypes"}, marks=pytest.mark.long),
    ],
    ids=str,
)
def test_the_fast_path_is_bit_identical_and_guards_against_late_edits(own_ranks, options):
    own_ranks.run(on_the_fast_path, 4, (options,))


def windows(model, marks):
    """Return the gradients of a full accumulation, a short one, two after discarded ones, and one with unused parts."""
    found = []
    for window, (length, ending) in enumerate(
        [(3, "read"), (2, "read"), (2, "zero"), (3, "read"), (1, "assign"), (4, "read"), (3, "unused")]
    ):
        for micro in range(length):
            if marks:
                model.set_requires_all_reduce(micro == 2)
            loss_of(model, 10 * window + micro, optional=(ending, micro) != ("unused", 2)).backward()
        if ending == "assign":
            for parameter in model.parameters():
                parameter.grad = None
        elif ending != "zero":
            found.append(flat(parameter.grad for parameter in model.parameters()))
        model.zero_grad(set_to_none=ending != "zero")
    return torch.stack(found)


def held_gradients(rank, layout, options, marks):
    model = build(layout, **options)
    host_size = 1 if layout == "HSDP" or dist.get_world_size() == 3 else 2
    allreduce = compress(model, lossless=True, host_size=host_size, micro_batches=None if marks else 3)
    torch.testing.assert_close(windows(model, marks), windows(build(layout, **options), marks), atol=1e-6, rtol=1e-5)
    return len(allreduce.monitor.records)


@pytest.mark.parametrize(
    ("world", "layout", "options", "marks"),
    [
        (4, "1-D", {}, False),
        (4, "1-D", {"offload_policy": CPUOffloadPolicy(pin_memory=False)}, True),
        (4, "(1, N)", {}, False),
        (4, "columns", {}, False),
        (4, "tensor parallel", {}, False),
        (4, "HSDP", {}, False),
        (3, "1-D", {}, True),
    ],
    ids=str,
)
def test_held_gradients_are_neither_lost_nor_counted_twice(own_ranks, world, layout, options, marks):
    exchanges = own_ranks.run(held_gradients, world, (layout, options, marks))
    assert layout == "HSDP" or exchanges == [8] * world  # for 18 micro-batches


def hsdp_with_a_new_divide_factor(rank):
    compress(build())  # Now HSDP's patch is the outer one, so held gradients are completed inside its reduction.
    ours, plain = build("HSDP"), build("HSDP")
    compress(ours, host_size=1, lossless=True, micro_batches=3)
    for model in (ours, plain):
        loss_of(model, 0).backward()
        for module in (model.body, model.optional, model):
            module.set_gradient_divide_factor(2.0)
            module.set_force_sum_reduction_for_comms(True)  # gloo has no PREMUL_SUM
        loss_of(model, 1).backward()
    torch.testing.assert_close(*(flat(p.grad for p in model.parameters()) for model in (ours, plain)))


@pytest.mark.long
def test_hsdp_completes_held_gradients_inside_another_reduction():
    with RankPool(timeout=150) as pool:  # The order of the patches needs new processes.
        pool.run(hsdp_with_a_new_divide_factor, 4)


def hsdp_with_a_nonlinear_all_reduce(rank):
    class Clamping:
        def __call__(self, tensor, group, op):
            dist.all_reduce(tensor.clamp_(-1e-3, 1e-3), op, group)

    ours, plain = build("HSDP"), build("HSDP")
    compress(ours, host_size=1, lossless=True, micro_batches=3)
    for model in (ours, plain):
        model.body.set_custom_all_reduce(Clamping())
        for micro in range(2):
            loss_of(model, micro).backward()
    torch.testing.assert_close(*(flat(p.grad for p in model.parameters()) for model in (ours, plain)))


def test_gradients_are_not_held_before_a_custom_all_reduce(own_ranks):
    if not hasattr(FSDPModule, "set_custom_all_reduce"):
        pytest.skip("needs a newer version of torch")
    own_ranks.run(hsdp_with_a_nonlinear_all_reduce, 4)


def scaled_steps(model):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scaler = torch.amp.GradScaler("cpu", init_scale=256.0)
    start = flat(model.parameters())
    for step in range(2):
        for micro in range(2):
            model.set_gradient_divide_factor(4.0 + 12 * step * micro)
            factor = 1e9 if (step, micro, dist.get_rank()) == (0, 0, 3) else 1.0
            scaler.scale(factor * loss_of(model, micro)).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    assert scaler.get_scale() == 128
    return flat(model.parameters()) - start


def overflow(rank):
    plain, model = (build(mp_policy=MixedPrecisionPolicy(torch.float16, torch.float16)) for _ in range(2))
    compress(model, micro_batches=2)
    expected = scaled_steps(plain)
    assert 0.001 < (scaled_steps(model) - expected).norm() / expected.norm() < 0.1  # the quantizer's error


def test_a_held_overflow_skips_one_step_and_divide_factors_may_change(own_ranks):
    own_ranks.run(overflow, 4)


def test_held_gradients_and_overflows_on_the_native_path(own_ranks):
    assert own_ranks.run(natively, 4, (held_gradients, "1-D", {}, False)) == [8] * 4
    own_ranks.run(natively, 4, (overflow,))


@contextlib.contextmanager
def own_report():
    """Capture the report. An unfinished run of an earlier test would otherwise report for this one."""
    with fresh_reports(), contextlib.redirect_stderr(io.StringIO()) as output:
        yield output


def decentralized(rank):
    model = build(**BF16)
    with mock.patch.dict(os.environ, GROUP_RANK=str(rank // 3)), own_report() as output:
        optimizer = decentralize(model, torch.optim.AdamW(model.parameters(), lr=3e-3))
        losses = []
        for _ in range(6):
            for micro in range(2):
                loss = loss_of(model, micro)
                loss.backward()
            losses.append(loss.item())
            optimizer.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
        optimizer.close()
    assert losses[-1] < 0.8 * losses[0]
    assert optimizer.consensus_distance() == 0
    return output.getvalue()


def test_decentralize_accepts_a_model_sharded_over_unequal_hosts_and_reports(own_ranks):
    printed, *others = own_ranks.run(decentralized, 4)
    assert "because it is the default" in printed
    assert "of host memory on this rank" in printed
    assert printed.count("micro_batches=2 sends them once") == 1
    assert re.search("6 steps in total: sent .* where plain FSDP2 sends", printed)
    assert not any("decent-opt" in text for text in others)


def counted(rank, has_reference, options):
    """Return the report's bytes, its baseline's, and those that this rank's transports have sent to the other host."""
    model = build()
    reference = build()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    allreduce = compress(model, timeout=97, **options)  # This timeout gives them groups that no other test has used.
    compress(reference, timeout=97, **options)
    spy = mock.patch.object(DistributedTransport, "post", autospec=True, side_effect=DistributedTransport.post)
    with own_report(), spy as post:
        for micro in range(4):
            if has_reference:
                with torch.no_grad():
                    loss_of(reference, micro)
            loss_of(model, micro).backward()
            if micro % 2:
                optimizer.step()
    sends = (send for call in post.call_args_list for send in call.args[1].items())
    total = allreduce.monitor.report._measurement.total
    assert total.steps == 2
    return total.sent_bytes, total.plain_bytes, sum(len(message) for peer, message in sends if peer // 2 != rank // 2)


def test_the_report_counts_every_message_between_hosts(own_ranks):
    cases = [(False, {}), (False, {"micro_batches": 3}), (True, {})]  # In the second, the step completes the gradients.
    sent, plain, posted = zip(*(own_ranks.run(counted, 4, case)[0] for case in cases), strict=True)
    assert sent == posted
    assert plain[0] == plain[1] < plain[2]


def resumed(rank, folder, options, host_size=1):
    found = []
    for resumes in (False, True):
        model = build(**BF16)
        optimizer = decentralize(
            model, torch.optim.AdamW(model.parameters()), host_size=host_size, **({} if resumes else options)
        )
        if resumes:
            checkpoint.load(folder, model=model, optimizer=optimizer)
        for step in range(resumes, 3):
            with native_path() as reductions:
                loss_of(model, step).backward()
            optimizer.step()
            optimizer.zero_grad()
            if step == 0:
                checkpoint.save(folder, model=model, optimizer=optimizer)
            if step == 1:
                found.append(reductions)
        found.append(flat(model.parameters()).tolist())
    assert found[:2] == found[2:] and bool(found[0]) == (host_size > 1)


@pytest.mark.parametrize("options", [{"bits": 2}, {"lossless": True}], ids=str)
def test_three_hosts_resume_bit_exactly_with_the_saved_options(own_ranks, tmp_path, options):
    own_ranks.run(resumed, 3, (tmp_path / "saved", options))


def test_a_resumed_run_issues_the_same_native_reductions(own_ranks, tmp_path):
    own_ranks.run(resumed, 4, (tmp_path / "saved", {}, 2))


def advised(rank):
    model = build()
    with own_report() as output:
        optimizer = decentralize(model, torch.optim.SGD(model.parameters(), lr=0.01), host_size=1)
        for step in range(50):
            loss_of(model, step).backward()
            optimizer.step()
            optimizer.zero_grad()
    return output.getvalue()


def test_the_report_advises_replicas_for_float32_weights(own_ranks):
    assert "if the model fits one host, use a replica per host" in own_ranks.run(advised, 2)[0]


def accumulating(model):
    for micro in range(3):
        loss_of(model, micro).backward()


def partly_unsynchronized(model):
    for micro in range(4):
        model.set_requires_gradient_sync(micro % 2 == 1)
        loss_of(model, micro).backward()


def one_part_per_pass(model):
    """As with a chunked loss, there are several backward passes, but each gradient is reduced once."""
    hidden = model.body(torch.ones(4, 48))
    chunks = hidden.detach().requires_grad_()
    for index, chunk in enumerate(chunks):
        model.optional.set_requires_gradient_sync(index == 3)
        model.optional(chunk).sum().backward()
    hidden.backward(chunks.grad)


def advice_on_micro_batches(rank, passes, optimizers):
    def run(**options):
        model = build(**BF16)
        with own_report() as output:
            compress(model, host_size=1, **options)
            parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
            parts = [torch.optim.SGD(parameters[part::optimizers], lr=1e-3) for part in range(optimizers)]
            with torch.no_grad():
                loss_of(model, 0)  # initializes the root
            with mock.patch.object(QuantizedReduceScatter, "_exchange", autospec=True, side_effect=exchange) as sent:
                for _ in range(5):
                    passes(model)
                    for optimizer in parts:
                        optimizer.step()
                        optimizer.zero_grad()
        return re.findall(r"network (\d) times.*micro_batches\D+(\d)", output.getvalue()), sent.call_count

    exchange = QuantizedReduceScatter._exchange
    advice, exchanges = run()
    if advice := broadcast(advice):
        ((times, micro_batches),) = advice
        assert run(micro_batches=int(micro_batches))[1] * int(times) == exchanges
    return advice


def broadcast(value):
    values = [value]
    dist.broadcast_object_list(values)
    return values[0]


@pytest.mark.parametrize(
    ("passes", "optimizers", "advice"),
    [
        (accumulating, 2, [("3", "3")]),
        (partly_unsynchronized, 1, [("2", "4")]),
        (one_part_per_pass, 1, []),
    ],
)
def test_the_advised_micro_batches_send_the_gradients_once_per_step(own_ranks, passes, optimizers, advice):
    assert own_ranks.run(advice_on_micro_batches, 2, (passes, optimizers))[0] == advice


def access_on_one_rank(rank, micro_batches, other_rank_continues):
    model = build()
    compress(model, host_size=1, micro_batches=micro_batches, timeout=100.0 if other_rank_continues else 8.0)
    model.set_requires_all_reduce(False)
    loss_of(model, 0).backward()
    try:
        if rank == 0:
            assert model.head.weight.grad is not None
        if other_rank_continues:
            loss_of(model, 1).backward()
    except DecentError as error:
        return "micro_batches=1" in str(error)
    return None


def test_an_access_on_one_rank_names_the_option_that_allows_it(own_ranks):
    assert own_ranks.run(access_on_one_rank, 2, (1, True)) == [None, None]
    assert own_ranks.run(access_on_one_rank, 2, (None, True)) == [True, True]
    assert own_ranks.run(access_on_one_rank, 2, (None, False)) == [True, None]
