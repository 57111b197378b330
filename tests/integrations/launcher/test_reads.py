"""Whatever an unmodified script evaluates or saves is the average of the replicas, on one rank or on all."""

import copy
import multiprocessing
import random
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest
import safetensors.torch
import torch
import torch.distributed as dist
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, DistributedSampler

from decent_opt.algorithms.base import Algorithm
from decent_opt.integrations._internal.launcher import lone_average, reads, rendezvous
from decent_opt.monitoring.report import RunReport
from decent_opt.testing import RankPool
from tests.helpers.combinations import quick
from tests.integrations.launcher.local_scripts import launched
from tests.integrations.launcher.reading_script import BOUND, Script, assert_is_average, assert_is_some_average

pytestmark = pytest.mark.timeout(300)


@pytest.fixture(scope="module")
def ranks():
    with RankPool(timeout=100, patience=5) as pool:
        yield pool


READS = ["eval", "state_dict", "part", "torch.save", "safetensors", "pickle", "deepcopy"]


def quickly():
    return mock.patch.multiple(lone_average, POLL_SECONDS=0.01)


def counting_averages():
    return mock.patch.object(RunReport, "add_average", autospec=True, side_effect=RunReport.add_average)


# -- one rank reads ------------------------------------------------------------------------------------------------


def read_while_others_wait(rank, method):
    results = []
    with launched(method), quickly(), counting_averages() as add_average:
        script = Script()
        for how in READS:
            script.train(5)
            own = script.weights()
            add_average.reset_mock()
            seen = script.read(how) if rank == 0 else None
            dist.all_reduce(torch.zeros(1))
            dist.barrier()
            results.append((own, seen, script.weights(), add_average.call_count))
    return results


@pytest.mark.parametrize(("method", "size"), quick([("bare cpd", 4)], [("bare cpd", 4), ("onebit", 2), ("pd", 3)]))
def test_rank_0_reads_the_average_that_a_barrier_then_adopts(ranks, method, size):
    for of_ranks in zip(*ranks.run(read_while_others_wait, size, (method,)), strict=True):
        replicas, (seen, *_), after_barrier, sent = zip(*of_ranks, strict=True)
        assert_is_average(seen, replicas)
        assert all(torch.equal(weights, seen) for weights in after_barrier)
        assert max(sent) <= 1


def read_while_others_train(rank, readers):
    results = []
    with launched("bare cpd"), quickly():
        for is_reader in (False, rank in readers):
            script = Script()
            script.clamps = True
            script.train(20)
            seen = script.read("state_dict") if is_reader else None
            script.train(6)
            dist.barrier()
            results.append(script.weights())
    assert torch.equal(*results)
    return seen, script.history


@pytest.mark.parametrize(("size", "readers"), quick([(2, [0])], [(2, [0]), (4, [0]), (4, [0, 2]), (4, [0, 3])]))
def test_a_lone_read_keeps_the_bounds_and_does_not_change_training(ranks, size, readers):
    results = ranks.run(read_while_others_train, size, (readers,))
    for reader in readers:
        seen = results[reader][0]
        assert seen.abs().max() <= torch.tensor(BOUND)
        assert_is_some_average(seen, 20, [history for _, history in results])


def read_while_others_poll(rank, file):
    with launched("bare cpd"), quickly(), mock.patch.multiple(rendezvous, STALL_SECONDS=0.2, CHECK_SECONDS=0.4):
        script = Script()
        script.train(5)
        if rank == 0:
            torch.save(script.module.state_dict(), file.with_suffix(".tmp"))
            file.with_suffix(".tmp").rename(file)
        while not file.exists():
            time.sleep(0.05)
        return script.history[5], parameters_to_vector(torch.load(file).values())


@pytest.mark.long
def test_the_others_may_wait_for_the_file(ranks, tmp_path):
    replicas, (saved, _) = zip(*ranks.run(read_while_others_poll, 2, (tmp_path / "model.pt",)), strict=True)
    assert_is_average(saved, replicas)


def run_last_save(ending, tmp_path):
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
    script = [str(Path(__file__).with_name("scripts") / "last_save.py"), ending, str(tmp_path)]
    command = [*launcher, "--nproc-per-node", "2", "-m", "decent_opt.run", "--config", "cpd", *script]
    return subprocess.run(command, check=False, timeout=200).returncode


@pytest.mark.long
def test_a_forked_rank_that_fails_does_not_wait_for_the_others():
    script = str(Path(__file__).with_name("scripts") / "failing_fork.py")
    subprocess.run([sys.executable, "-m", "decent_opt.run", "--config", "cpd", script], check=True, timeout=200)


@pytest.mark.long
def test_a_rank_that_fails_does_not_wait_for_the_others(tmp_path):
    assert run_last_save("failure", tmp_path) == 1
    assert (tmp_path / "1.pt").exists()


@pytest.mark.long
@pytest.mark.parametrize("ending", ["exit", "destroy first", "destroy last"])
def test_rank_0_may_save_when_the_others_have_finished(ending, tmp_path):
    assert run_last_save(ending, tmp_path) == 0
    first, second, saved = (torch.load(tmp_path / f"{name}.pt") for name in (0, 1, "saved"))
    assert not torch.equal(first, second)
    torch.testing.assert_close(saved, (first + second) / 2)


def resume_from_rank_0(rank):
    with launched("bare cpd"), quickly():
        script = Script()
        script.train(20)
        saved = [copy.deepcopy((script.module.state_dict(), script.optimizer.state_dict())) if rank == 0 else None]
        dist.broadcast_object_list(saved)
        script.train(3)
        dist.barrier()
        script = Script()
        script.module.load_state_dict(saved[0][0])
        script.optimizer.load_state_dict(saved[0][1])
        with mock.patch.object(Algorithm, "average_") as exact_average:
            script.train(20)
        assert not any(call.args[0] for call in exact_average.call_args_list)
        state = script.optimizer.state_dict()["state"]
        return torch.cat([entries["decent_pull"].flatten() for entries in state.values()])


def test_a_resume_from_the_file_of_rank_0_needs_no_exact_average(ranks):
    first, second = ranks.run(resume_from_rank_0, 2)
    assert (first + second).norm() < 1e-3 * first.norm()  # Otherwise every round would move the average.


# -- barriers and threads ------------------------------------------------------------------------------------------


def barriers(rank):
    results = []
    group = dist.new_group()
    with launched("bare cpd"), ThreadPoolExecutor(1) as thread:
        script = Script()
        for wait in (dist.monitored_barrier, lambda: dist.barrier(group), lambda: dist.monitored_barrier(group=group)):
            script.train(5)
            own = script.weights()
            thread.submit(dist.barrier, group).result()  # as in a background save
            assert torch.equal(script.weights(), own)
            wait()
            results.append((own, script.weights()))
    dist.destroy_process_group(group)
    return results


def test_every_barrier_of_all_ranks_averages_unless_it_is_in_the_background(ranks):
    for of_ranks in zip(*ranks.run(barriers, 2), strict=True):
        replicas, after = zip(*of_ranks, strict=True)
        assert torch.equal(*after)
        assert_is_average(after[0], replicas)


def train_in_a_thread(rank):
    def train():
        script = Script()
        script.train(5)
        seen = script.read("state_dict") if rank == 0 else None
        dist.all_reduce(torch.zeros(1))
        script.train(5)
        return script, seen

    with launched("bare cpd"), quickly(), ThreadPoolExecutor(1) as thread:
        script, seen = thread.submit(train).result()
        return script.history[5], seen, script.history[10], script.read("torch.save")


def test_a_script_that_trains_in_a_thread_reads_the_average_there_and_in_the_main_thread(ranks):
    replicas, (seen, _), last_replicas, saved = zip(*ranks.run(train_in_a_thread, 2), strict=True)
    assert_is_average(seen, replicas)
    assert torch.equal(*saved)
    assert_is_average(saved[0], last_replicas)


def read_in_the_background(rank, how, forks):
    def warns():
        script.read(how)
        return warning.called

    def warns_in_the_background():
        if not forks:
            return thread.submit(warns).result()
        child = multiprocessing.get_context("fork").Process(target=lambda: sys.exit(10 * warns()))
        child.start()
        child.join()
        return {0: False, 10: True}[child.exitcode]

    with launched("bare cpd"), mock.patch.object(reads.logger, "warning") as warning, ThreadPoolExecutor(1) as thread:
        script = Script()
        script.train(5)
        script.module.state_dict()
        of_average = warns_in_the_background()
        script.train(5)
        return of_average, warns_in_the_background()


@pytest.mark.parametrize(("how", "forks"), [("state_dict", False), ("torch.save", False), ("state_dict", True)])
def test_a_background_read_of_one_replica_warns(ranks, how, forks):
    assert ranks.run(read_in_the_background, 2, (how, forks)) == [(False, True)] * 2


# -- swapped weights and habits ------------------------------------------------------------------------------------


def swaps(rank):
    with launched("bare cpd"), quickly():
        script = Script()
        script.train(30)
        own = script.weights()
        moving_average = torch.stack([script.history[step] for step in range(10, 31)]).mean(0)
        results = {"replica": own, "moving average": moving_average}

        script.assign(moving_average)
        results["on all"] = script.read("eval")
        script.assign(script.history[5 + 20 * rank])
        assert torch.equal(script.read("eval"), script.history[5 + 20 * rank])  # each rank's own checkpoint
        script.assign(own)
        results["swapped back"] = script.read("state_dict")

        for wait in (dist.barrier, lambda: dist.all_reduce(torch.zeros(1))):
            script.train(5)
            own = script.weights()
            if rank == 0:
                script.assign(moving_average)
                assert torch.equal(script.read("state_dict"), moving_average)
                script.assign(own)
            wait()
        dist.barrier()
        results["end"] = script.weights()
    return results


def test_swapped_weights_are_averaged_only_if_all_ranks_have_swapped_alike(ranks):
    first, second = ranks.run(swaps, 2)
    for seen, of in [("on all", "moving average"), ("swapped back", "replica")]:
        assert torch.equal(first[seen], second[seen])
        assert_is_average(first[seen], [first[of], second[of]])
    assert torch.equal(first["end"], second["end"])


def moving_average_and_save(rank, how):
    with launched("bare cpd"), quickly(), counting_averages() as add_average:
        script = Script()
        for _ in range(20):
            script.train(1)
            script.read(how)
        assert add_average.call_count <= 1
        saved = safetensors.torch.load(safetensors.torch.save(script.module.state_dict()))
        return script.history[20], parameters_to_vector(saved[name] for name, _ in script.module.named_parameters())


@pytest.mark.parametrize("how", quick(["state_dict"], ["state_dict", "eval", "deepcopy"]))
def test_a_read_in_every_step_is_cheap_and_does_not_hide_a_save(ranks, how):
    replicas, saved = zip(*ranks.run(moving_average_and_save, 2, (how,)), strict=True)
    assert torch.equal(*saved)
    assert_is_average(saved[0], replicas)


# -- data loaders --------------------------------------------------------------------------------------------------


def loader_script(rank, style):
    with launched("bare cpd"), counting_averages() as add_average, ThreadPoolExecutor(1) as thread:
        script = Script()
        rows = torch.randn(16 * 6, 64)
        loader = DataLoader(rows, 8, sampler=DistributedSampler(rows))
        batches = iter(loader)
        assert len(batches) == 6
        fetch = {
            "ahead": lambda: next(batches, None),
            "thread": lambda: thread.submit(next, batches, None).result(),
            "anew": lambda: next(iter(loader)),
        }[style]
        batch = fetch()
        for _ in range(6):
            loss = (script.model(batch) - batch).square().mean()
            batch = fetch()  # The epoch ends between a forward and a backward pass.
            loss.backward()
            script.optimizer.step()
        return add_average.call_count


@pytest.mark.parametrize(("style", "averages"), [("ahead", 1), ("thread", 0), ("anew", 1)])
def test_a_script_may_fetch_batches_in_any_way(ranks, style, averages):
    assert ranks.run(loader_script, 2, (style,)) == [averages] * 2


# -- any sequence --------------------------------------------------------------------------------------------------


def random_script(rank, seed):
    """Return each save with its step and this rank's weights before it, and the weights at the end of each step."""
    draw = random.Random(seed)
    saves = []
    with launched(draw.choice(["bare cpd", "onebit"])), quickly():
        script = Script()
        script.clamps = draw.random() < 0.5
        script.train(3)
        dist.barrier()
        checkpoint = copy.deepcopy((script.module.state_dict(), script.optimizer.state_dict()))
        for _ in range(12):
            script.train(draw.choice([1, 2, 5, 9]))
            change = draw.choice(["none", "none", "prune", "load", "load all"])
            if change == "prune":
                script.module[0].weight.data[draw.randrange(4) :: 4] = 0
            elif change != "none":
                script.module.load_state_dict(checkpoint[0])
            if change == "load all":
                script.optimizer.load_state_dict(copy.deepcopy(checkpoint[1]))
            script.history[script.steps] = script.weights()
            readers = draw.choice([[0], [dist.get_world_size() - 1], range(dist.get_world_size())])
            for how in [draw.choice(READS) for _ in range(draw.randrange(2))] + [draw.choice(READS[3:6])]:
                seen = script.read(how) if rank in readers else None
            saves.append((script.steps, seen))
            draw.choice([dist.barrier, lambda: dist.all_reduce(torch.zeros(1)), lambda: script.train(3)])()
        dist.barrier()
    return saves, script.history


@pytest.mark.parametrize(("seed", "size"), quick([(0, 2), (1, 4)], [(seed, 2 + seed % 2 * 2) for seed in range(12)]))
def test_every_saved_model_is_the_average(ranks, seed, size):
    saves, histories = zip(*ranks.run(random_script, size, (seed,)), strict=True)
    for step, seen in (save for of_rank in saves for save in of_rank if save[1] is not None):
        assert_is_some_average(seen, step, histories)
