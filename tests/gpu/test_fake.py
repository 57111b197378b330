"""Rounds on the fake CUDA device match the CPU and avoid host synchronization."""

from __future__ import annotations

import gc
import itertools
import math
import threading
import weakref
from contextlib import ExitStack, nullcontext
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import is_in_torch_dispatch_mode

from decent_opt import Decentralized
from decent_opt.buckets.bucket import not_finite
from decent_opt.communication.loopback import LoopbackTransport, Turns
from decent_opt.communication.message_thread import MessageThread
from decent_opt.compression import names
from decent_opt.config.default_exchange import DEFAULT_EXCHANGE
from decent_opt.testing import run_ranks
from tests.gpu.fake import Cuda, Mode, fake_cuda, to_cuda
from tests.gpu.fake_training import STEPS, message_thread, train
from tests.gpu.fake_training import path as path
from tests.helpers.combinations import quick


class AsNCCL:
    """Until the wait, buffers that are sent have to stay as they are, and those that receive hold nothing."""

    def __init__(self, pending: Any, sends: dict[int, Cuda], receives: dict[int, Cuda]) -> None:
        self._pending, self._receives = pending, [buffer.inner for buffer in receives.values()]
        self._thread = threading.get_ident()
        self._sends = [(buffer.inner, buffer.inner.clone()) for buffer in sends.values()]
        for buffer in self._receives:
            buffer.fill_(0xA5)

    def wait(self) -> Any:
        assert threading.get_ident() == self._thread  # it orders this thread's stream, and no other's
        assert all(torch.equal(buffer, posted) for buffer, posted in self._sends)
        assert all(bool((buffer == 0xA5).all()) for buffer in self._receives)
        return self._pending.wait()


def post_as_nccl(
    self: LoopbackTransport, sends: Any, receives: Any, round: int, post: Any = LoopbackTransport.post
) -> Any:
    pending = post(self, sends, receives, round)
    return AsNCCL(pending, sends, receives) if self.size > 1 and receives else pending


SIGNS = {"algorithm": "cpd", "compressor": "sign"}
CASES: dict[str, dict[str, Any]] = {
    "unasked": {},
    "neighbours": {**DEFAULT_EXCHANGE},
    "dense": {"period": 2},
    "overlap": {"period": 2, "overlap_steps": 1},
    "16 bits": {"period": 2, "message_dtype": "bfloat16"},
    "outer": {"period": 2, "outer_momentum": 0.4, "global_every": 2},
    "AdamW": {"local": True, "period": 2, "warmup_steps": 2, "second_moment": "trend"},
    "fresh": {"period": 2, "order": "fresh", **SIGNS},
    "auto": {"period": 1, "gamma": "auto", **SIGNS},
    **{name: {"period": 2, "algorithm": "cpd", "compressor": name} for name in names()},
}


@pytest.mark.parametrize(
    ("path", "case"),
    quick(
        [("host", "int8")],
        itertools.product(["host", "device"], CASES),
    ),
    indirect=["path"],
)
def test_matches_cpu(path: str, case: str) -> None:
    options = {**CASES[case], "message_path": path}
    expected = [x for x, _ in run_ranks(train, 3, "loopback", ("cpu", options))]
    with mock.patch.object(LoopbackTransport, "post", post_as_nccl) if path == "device" else nullcontext():
        found = [x for x, _ in run_ranks(train, 3, "loopback", ("cuda", options))]
    for x, same in zip(found, expected, strict=True):
        assert torch.allclose(x, same, atol=1e-6)


# What is trained -> how often the host may wait in a round, and by how many kernels a round grows with each bucket.
WAITS: dict[str, tuple[dict[str, Any], int, int]] = {
    "neighbours": ({**DEFAULT_EXCHANGE}, 0, 60),
    "neighbours, buffers": ({**DEFAULT_EXCHANGE, "buffers": "average"}, 0, 60),
    "auto": ({"period": 1, "gamma": "auto", "algorithm": "cpd", "compressor": "sign", "steps": 11}, 0, 60),
    "16 bits": ({**DEFAULT_EXCHANGE, "dtype": torch.bfloat16}, 0, 60),
    "lr on the device": ({"lr on the device": True, "period": 1, "averaged_moment": True, **SIGNS}, 0, 60),
    # Owners decode and encode, too; with Adam they send second moments.
    "unasked": ({}, 0, 76),
    "unasked, buffers": ({"buffers": "average"}, 0, 76),
    "unasked, 16 bits": ({"dtype": torch.bfloat16}, 0, 87),
    "a common model": ({"lr on the device": True, "waiting_rounds": 0}, 0, 100),
    "overlap": ({"period": 2, "overlap_steps": 1}, 0, 40),
    "dense": ({"period": 2}, 1, 40),
    "buffers": ({"period": 2, "buffers": "average"}, 1, 40),
    "exact": ({"period": 2, "global_every": 1}, 1, 40),
    "warm-up": ({"warmup_steps": 9}, 0, 40),
}
QUICK = ("neighbours, buffers", "unasked, buffers", "overlap", "exact", "warm-up")


@pytest.mark.parametrize(
    ("path", "case"),
    quick(
        [("host", "exact")],
        itertools.product(["host", "device"], WAITS),
    ),
    indirect=["path"],
)
def test_host_syncs_are_rare(path: str, case: str) -> None:
    """In a round, and never between two."""
    options, stops, kernels = WAITS[case]
    # 2244 parameters, in one bucket or in four of at most 640.
    width = 1e-6 * options.get("dtype", torch.float32).itemsize
    one, four = (
        run_ranks(train, 3, "loopback", ("cuda", {**options, "bucket_mb": width * size}))[0][1] for size in (2244, 640)
    )
    # In the first rounds the workers compare what they hold, by more kernels; and the device's own transport, that of
    # this test, has some stops of its own.
    for step, ((rounds, waits, of_one), (_, waits_of_four, of_four)) in enumerate(zip(one, four, strict=True)):
        looks = case == "a common model" and step < 2  # at the first gradients, and for a warm-up of the rate
        if (path == "host" and not looks) or step > 2:
            assert max(waits.total(), waits_of_four.total()) <= (stops if rounds else 0), (step, waits, waits_of_four)
        if path == "host" and step > 2:
            assert (of_four - of_one) / 3 <= kernels


@pytest.mark.long
@pytest.mark.parametrize("path", quick(["host"], ["host", "device"]), indirect=True)
def test_nonfinite_worker_is_restored(path: str) -> None:
    """By its neighbours, a round later than on the CPU; nobody else is touched."""
    for options in ({}, {"period": 2}, {"period": 2, "overlap_steps": 1}):
        for x, _ in run_ranks(train, 3, "loopback", ("cuda", options, 3)):
            assert x.isfinite().all()


def test_nonfinite_worker_is_restored_after_save(path: str) -> None:
    options = {"period": 4, "overlap_steps": 1}  # no other round before the end
    for x, _ in run_ranks(train, 3, "loopback", ("cuda", options, 3, 3)):
        assert x.isfinite().all()


def in_both_memories(rank: int, device: str, options: dict[str, Any]) -> Tensor:
    """Like a model that keeps a large table in host memory."""
    with Mode() if device == "cuda" else nullcontext():
        on_device = to_cuda if device == "cuda" else torch.clone
        parameters = [nn.Parameter(move(torch.ones(40))) for move in (on_device, torch.clone, on_device)]
        base = torch.optim.SGD(parameters, lr=0.1, foreach=False)
        optimizer = Decentralized(base, bucket_mb=1e-4, **options)
        for _ in range(STEPS):
            for parameter in parameters:
                parameter.grad = parameter.detach() - rank
            optimizer.step()
        optimizer.close()
    return torch.cat([p.detach().inner if isinstance(p, Cuda) else p.detach() for p in parameters])


@pytest.mark.parametrize(
    "options", [{}, {"period": 2}, {"period": 2, "overlap_steps": 1}], ids=["unasked", "dense", "overlap"]
)
@pytest.mark.long
def test_mixed_cpu_and_device_parameters(options: dict[str, Any]) -> None:
    expected = run_ranks(in_both_memories, 3, "loopback", ("cpu", options))
    with fake_cuda(), mock.patch.object(Turns, "PATIENCE", 0.0), ExitStack() as patches:
        patches.enter_context(mock.patch.object(LoopbackTransport, "through_host", True, create=True))
        patches.enter_context(mock.patch.object(LoopbackTransport, "message_thread", message_thread, create=True))
        found = run_ranks(in_both_memories, 3, "loopback", ("cuda", options))
    for x, same in zip(found, expected, strict=True):
        assert torch.allclose(x, same, atol=1e-6)


def test_an_operator_outlives_its_replacement_by_another_thread() -> None:
    """The dispatcher keeps a borrowed pointer to it; see `fake._init_and_keep`."""
    with fake_cuda():
        packet = torch.ops.aten._test_optional_intlist  # nothing else uses it
        vars(packet).pop("default", None)
        first = weakref.ref(packet.default)
        del packet.default  # as if a second thread had not found it either
        assert packet.default is not first()
    gc.collect()
    assert first() is not None


def test_interleaved_modes_leave_no_global_flag_set() -> None:
    first, second = Mode(), Mode()
    before = is_in_torch_dispatch_mode()
    with fake_cuda():
        first.__enter__()
        second.__enter__()
        first.__exit__(None, None, None)  # the order of two threads
        second.__exit__(None, None, None)
    assert is_in_torch_dispatch_mode() == before


def test_all_workers_nonfinite() -> None:
    with fake_cuda():
        flags = not_finite([to_cuda(torch.zeros(0, 3)), to_cuda(torch.tensor([1.0, math.nan]))])
        assert flags.inner.tolist() == [False, True]


def test_background_thread_uses_callers_device() -> None:
    with (
        mock.patch.object(torch.cuda, "is_initialized", return_value=True),
        mock.patch.object(torch.cuda, "current_device", return_value=3),
        mock.patch.object(torch.cuda, "set_device") as taken,
    ):
        MessageThread()(int).result()
    taken.assert_called_once_with(3)
