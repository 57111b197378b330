"""The fast path returns the bits of a plain all-gather or raises, with a few round trips for any number of layers."""

from contextlib import contextmanager
from unittest import mock

import pytest
import torch

from decent_opt.allreduce.sharded import cache, differences, fast_path, planned_updates
from decent_opt.compression import lossless
from decent_opt.errors import Disagreement
from tests.allreduce.sharded.connected import LAYOUTS, TWO_BY_TWO, on_hosts
from tests.allreduce.sharded.passes import NUMEL, Layers


@pytest.fixture(autouse=True)
def short_start(monkeypatch):
    monkeypatch.setattr(fast_path, "STRICT_STEPS", 2)


@contextmanager
def round_trips(group, expected):
    """Count the exchanges with other hosts, of integers and of weights."""
    with (
        mock.patch.object(group.control, "post", wraps=group.control.post) as control,
        mock.patch.object(group.weights, "post", wraps=group.weights.post) as weights,
    ):
        yield
    calls = control.call_args_list + weights.call_args_list
    assert sum(bool(call.args[0].keys() - group.local_peers) for call in calls) == expected


@pytest.mark.parametrize(("hosts", "layers"), [*((hosts, 2) for hosts in LAYOUTS), (TWO_BY_TWO, 6)], ids=str)
def test_round_trips_do_not_grow_with_the_model(monkeypatch, hosts, layers):
    monkeypatch.setattr(cache, "CHUNK_BYTES", 16_000)

    def work(rank, collectives, sent):
        model = Layers(collectives, layers)
        model.values[0] = 0  # It is never sent, but must count as cached.
        model.train(2)
        sent()
        for has_changed in (True, False):
            with round_trips(collectives.group, 2 + 2 * has_changed):
                model.forward()
                model.backward()
            assert 0 < sent() < (len(hosts) - 1) * layers * NUMEL / 4 if has_changed else sent() == 0
        assert not model.wrong_gathers

    on_hosts(hosts, work)


@pytest.mark.parametrize("window_bytes", [1, 3000, 7000])
def test_windows_serve_any_order_and_stop_carrying_unused_layers(monkeypatch, window_bytes):
    monkeypatch.setattr(planned_updates, "CPU_WINDOW_BYTES", window_bytes)

    def work(rank, collectives, sent):
        model = Layers(collectives, layers=7)
        model.train(2)
        sizes = []
        for order in ([1, 2, 3, 4, 5, 6], [6, 2, 5, 1, 4, 3], [6], [6]):
            sent()
            model.fast_path.begin_forward(is_training=True)
            for layer in order:
                model.gather(layer)
            model.fast_path.end_pass(is_backward=False)
            model.step()
            sizes.append(sent())
        assert sizes[-1] < sizes[0] / 5
        model.train(1)
        assert not (model.wrong_gathers or model.fast_path.has_edits)

    on_hosts(LAYOUTS[-1], work)


@pytest.mark.parametrize(("kept_bytes", "loads"), [(2**20, 4), (1000, None), (0, 7)])
def test_only_differences_that_were_not_kept_are_encoded_again(monkeypatch, kept_bytes, loads):
    monkeypatch.setattr(differences, "KEPT_BYTES", kept_bytes)
    monkeypatch.setattr(differences, "KEPT_SHARE", 1)
    monkeypatch.setattr(differences, "BATCH_BYTES", 5 * NUMEL)

    def work(rank, collectives, sent):
        model = Layers(collectives, layers=5)
        model.train(3)
        model.values[4] = 1e9 ** model.values[1].flip(1)  # too different to code
        weights = collectives.weights
        with mock.patch.object(weights._cache, "load", wraps=weights._cache.load) as load:
            model.train(1)
        own = sum(len(call.args[0]) for call in load.call_args_list if call.args[1] == rank)
        assert own == loads if loads else 4 < own < 7
        assert not (model.wrong_gathers or model.fast_path.has_edits)

    on_hosts(TWO_BY_TWO, work)


def test_layers_that_one_pass_skipped_are_sent_ahead_again(monkeypatch):
    monkeypatch.setattr(planned_updates, "_USES_AFTER_WASTE", 2)

    def work(rank, collectives, sent):
        model = Layers(collectives, layers=6)
        model.train(2)
        model.forward(layers=2)
        model.step()
        model.train(3)
        with round_trips(collectives.group, 4):
            model.train(1)
        assert not model.wrong_gathers

    on_hosts(TWO_BY_TWO, work)


def test_changes_between_passes_arrive_whatever_the_passes_gather():
    def work(rank, collectives, sent):
        model = Layers(collectives)
        model.train(2)
        model.forward(layers=2)  # The third layer's update stays pending.
        model.step()
        model.values[0, 3] = 1e9 ** model.values[1, 0]  # too different to code
        model.forward(layers=1)
        model.values[1, 2] += 1
        model.gather(1)  # outside a pass
        for _ in range(rank):  # passes on gathered weights
            model.fast_path.begin_forward(is_training=False)
            model.fast_path.end_pass(is_backward=False)
        model.backward()
        model.step()
        model.backward()  # of a retained graph
        assert not (model.wrong_gathers or model.fast_path.has_edits)

    on_hosts(TWO_BY_TWO, work)


def test_what_one_rank_has_not_cached_is_gathered_strictly():
    def work(rank, collectives, sent):
        model = Layers(collectives)
        model.train(3)
        if rank == 0:
            collectives.weights.clear()
        model.train(2)
        assert not (model.wrong_gathers or model.fast_path.has_edits)

    on_hosts(TWO_BY_TWO, work, lambda rank: {"cache_gb": 8 * NUMEL / 1e9} if rank == 3 else {})


@pytest.mark.parametrize(("steps", "is_training"), [(1, True), (3, False)])
def test_an_early_edit_keeps_the_run_strict(steps, is_training):
    def work(rank, collectives, sent):
        model = Layers(collectives)
        model.train(steps)
        for _ in range(4):
            model.forward(lambda: model.values[2, 1, :1].add_(1), is_training)
            model.step()
        assert model.fast_path.has_edits and not model.wrong_gathers

    on_hosts(TWO_BY_TWO, work)


def test_micro_batches_do_not_count_as_steps():
    def work(rank, collectives, sent):
        model = Layers(collectives)
        for _ in range(5):
            model.forward()
            model.backward()
        model.forward(model.step)
        assert not model.wrong_gathers

    on_hosts([[0], [1]], work)


@pytest.mark.parametrize("fault", ["larger difference", "swapped layers", "before backward", "damaged cache"])
def test_a_late_edit_raises_on_all_ranks(fault):
    def work(rank, collectives, sent):
        model = Layers(collectives)
        model.train(2)
        values = model.values
        if fault != "larger difference":
            model.forward()
        if (fault, rank) == ("damaged cache", 2):
            for buffer in collectives.weights._cache._buffers.values():
                buffer[0] += 1
        values[0, 1, 0] += fault == "before backward"
        passes = {
            "larger difference": lambda: (model.forward(lambda: values[2, 1].add_(1)), model.backward()),
            "swapped layers": lambda: model.forward(lambda: values.copy_(values[[0, 2, 1]])),
            "before backward": model.backward,
            "damaged cache": model.forward,
        }
        with pytest.raises(Disagreement, match="Set strict_cache=True"):
            passes[fault]()
        model.wrong_gathers = 0
        model.train(1)  # A script that catches the error continues in strict mode.
        assert not model.wrong_gathers

    on_hosts(LAYOUTS[-1], work)


@pytest.mark.parametrize("is_backward", [False, True])
def test_the_next_pass_verifies_a_forward_pass_whatever_it_is(is_backward):
    def work(rank, collectives, sent):
        model = Layers(collectives)
        model.train(2)
        model.forward(lambda: model.values[2, 1].add_(1))
        if is_backward:  # on gathered weights
            model.fast_path.begin_backward()
        else:
            model.fast_path.begin_forward(is_training=True)
            model.gather(0)
        with pytest.raises(Disagreement, match="Set strict_cache=True"):
            model.fast_path.end_pass(is_backward)

    on_hosts(TWO_BY_TWO, work)


def test_a_refresh_takes_four_round_trips_and_detects_damage(monkeypatch):
    monkeypatch.setattr(cache, "CHUNK_BYTES", 2000)

    def work(rank, collectives, sent):
        live = torch.ones(3, 4, NUMEL, dtype=torch.bfloat16)
        buffers = dict(enumerate(live.view(3, -1)))
        for key, buffer in buffers.items():
            collectives.weights.remember(key, buffer)
        live[:, rank, ::100] = 2
        for expected in (4, 3):  # The second one finds nothing to send.
            with round_trips(collectives.group, expected):
                collectives.weights.refresh_(buffers)
            assert (live == live[0, rank]).all()

    def damaged(*arguments):
        with pytest.raises(Disagreement, match="arrived damaged"):
            work(*arguments)

    on_hosts(TWO_BY_TWO, work)
    monkeypatch.setattr(lossless, "decode_body_", lambda body, base: None)
    on_hosts(TWO_BY_TWO, damaged)
