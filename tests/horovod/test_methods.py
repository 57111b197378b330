"""The compression classes that select a method, the manual's example, and Horovod's row in the table of methods."""

import copy
import re
from unittest import mock

import pytest
import torch

from tests.docs.blocks import PROGRAMS

pytest.importorskip("horovod.torch", reason="Horovod is not installed; run `make horovod`")

import horovod.torch as hvd

from decent_opt import ConfigError
from decent_opt.checkpoint import mixture
from decent_opt.integrations.horovod import CPDSGDMCompression, PDSGDMCompression, SparseCompression, decentralize
from tests.docs.examples import examples_of, outcome_of, printed_losses, support_table
from tests.helpers.training import flat
from tests.horovod.quantized_checks import backward
from tests.integrations.ddp.small_ddp import net, sgd
from tests.recipes.launching import run

EXAMPLES = {method: example.with_fixed_period() for method, example in examples_of("horovod").items()}


def with_hook(ranks, method):
    return ranks.run(outcome_of, 2, (examples_of("ddp")[method].with_fixed_period().script,))


@pytest.mark.parametrize("method", EXAMPLES)
def test_a_class_gives_the_weights_of_the_ddp_hook_also_under_the_launcher(worlds, ranks, method):
    expected = with_hook(ranks, method)
    for options in (None, {}):
        torch.testing.assert_close(
            worlds[2].run(outcome_of, EXAMPLES[method].script, options), expected, atol=1e-5, rtol=0
        )


@pytest.mark.long
@pytest.mark.parametrize("method", EXAMPLES)
def test_the_example_runs_as_it_stands(ranks, method, tmp_path):
    EXAMPLES[method].write(tmp_path)
    expected = sorted(loss for loss, _ in with_hook(ranks, method))
    assert printed_losses(run(EXAMPLES[method].command, tmp_path)) == pytest.approx(expected, abs=2e-5)


def unchanged(rank, method):
    script = EXAMPLES["sparse"].script.replace("SparseCompression()", "hvd.Compression.none")
    try:
        return outcome_of(rank, script, {"algorithm": method})
    except ConfigError as error:
        return str(error)


@pytest.mark.parametrize(("method", "cell"), support_table()["Horovod"].items())
def test_a_cell_says_what_the_launcher_does(worlds, ranks, method, cell):
    found = worlds[2].run(unchanged, method)
    if cell == "edit":
        assert all("PDSGDMCompression" in error and "consensus_()" in error for error in found)
    else:
        assert cell == "yes"
        torch.testing.assert_close(found, with_hook(ranks, method), atol=1e-5, rtol=0)


def resumes(rank, kind):
    def start():
        model = net()
        compression = kind(model, period=2)
        return model, hvd.DistributedOptimizer(sgd(model), model.named_parameters(), compression)

    def train(model, optimizer, steps):
        for step in steps:
            optimizer.zero_grad()
            backward(model, rank, step)
            optimizer.synchronize()
            with optimizer.skip_synchronize():
                optimizer.step()
        optimizer.consensus_()
        return flat(model)

    first = start()
    middle = train(*first, range(5))
    saved = copy.deepcopy([part.state_dict() for part in first])
    expected = train(*first, range(5, 11))
    errors = []
    for loads in (True, rank == 0):
        model, optimizer = start()
        if loads:
            model.load_state_dict(saved[0])
            optimizer.load_state_dict(saved[1])
        hvd.broadcast_parameters(model.state_dict(), root_rank=0)
        hvd.broadcast_optimizer_state(optimizer, root_rank=0)
        assert optimizer.decent_step == 5
        errors.append(float((train(model, optimizer, range(5, 11)) - expected).norm() / (expected - middle).norm()))
    return errors


@pytest.mark.parametrize("kind", [PDSGDMCompression, CPDSGDMCompression])
def test_local_steps_resume_from_each_ranks_state_or_from_that_of_rank_0(worlds, kind):
    for own, broadcast in worlds[2].run(resumes, kind):
        assert own == 0
        assert 0 < broadcast < 1  # Rank 1 has lost its own momentum.


def resumes_without_consensus(rank):
    saved = None
    for _ in range(2):
        model = net()
        optimizer = hvd.DistributedOptimizer(sgd(model), compression=CPDSGDMCompression(period=2))
        if saved and rank == 0:
            model.load_state_dict(saved[0])
            optimizer.load_state_dict(saved[1])
        if rank == 0:
            optimizer.param_groups[0]["lr"] = 1e-9 if saved else 0.03
        hvd.broadcast_parameters(model.state_dict(), root_rank=0)
        hvd.broadcast_optimizer_state(optimizer, root_rank=0)
        assert optimizer.param_groups[0]["lr"] == (1e-9 if saved else 0.03)
        start = flat(model)
        for step in range(9):
            optimizer.zero_grad()
            backward(model, rank, step)
            optimizer.step()
        saved = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
    return (flat(model) - start).norm()


def test_the_consensus_terms_of_rank_0_do_not_move_all_replicas(worlds):
    assert max(worlds[2].run(resumes_without_consensus)) < 1e-5


WRAPPERS = {
    "pd": lambda model: hvd.DistributedOptimizer(sgd(model), compression=PDSGDMCompression(model)),
    "cpd": lambda model: hvd.DistributedOptimizer(sgd(model), compression=CPDSGDMCompression(model)),
    "decentralize": lambda model: decentralize(model, sgd(model), algorithm="pd"),
}


def warnings_of_saves(rank, kind):
    model = net()
    optimizer = WRAPPERS[kind](model)
    with mock.patch.object(mixture.logger, "warning") as warning:
        hvd.broadcast_parameters(model.state_dict(), root_rank=0)
        backward(model, rank, 0)
        optimizer.step()
        with optimizer.averaged():
            model.state_dict()
        before = warning.call_count
        model.state_dict()
        model.state_dict()
    return before, warning.call_count


@pytest.mark.parametrize("kind", WRAPPERS)
def test_saving_one_replica_warns_once(worlds, kind):
    assert worlds[2].run(warnings_of_saves, kind) == [(0, 1)] * 2


def misuses(rank):
    def wrap(compression, **arguments):
        return hvd.DistributedOptimizer(sgd(net()), compression=compression, **arguments)

    with pytest.raises(ConfigError, match=r"op must be hvd\.Average"):
        wrap(PDSGDMCompression(), op=hvd.Sum)
    with pytest.raises(ConfigError, match="did you mean period"):
        wrap(CPDSGDMCompression(perod=2))
    with pytest.raises(ConfigError, match="tau must be 1/p"):
        wrap(SparseCompression(tau=0.3))
    with pytest.raises(ConfigError, match="model must be None or a torch module"):
        PDSGDMCompression(net().named_parameters())
    with pytest.raises(ConfigError, match="must be passed to"):
        hvd.allreduce(torch.ones(1), compression=SparseCompression())
    return wrap(CPDSGDMCompression).rounds.config.algorithm


def test_mistakes_raise_and_the_class_itself_works_too(worlds):
    assert worlds[2].run(misuses) == ["cpd"] * 2


def test_the_readmes_lines_give_the_weights_of_the_ddp_hook(worlds, ranks):
    (lines,) = (block.text for block in PROGRAMS if block.page == "README.md" and "hvd." in block.text)
    lines = lines.replace("(model)", "(model, period=4)")  # A fitted period would depend on timing.
    script, count = re.subn(r"compression = .*\noptimizer = hvd.*\n", lines, EXAMPLES["cpd"].script)
    assert count == 1
    torch.testing.assert_close(worlds[2].run(outcome_of, script, None), with_hook(ranks, "cpd"), atol=1e-5, rtol=0)
