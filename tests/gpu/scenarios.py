"""For each source file that orders streams, the scenarios that need its calls. `test_stream_calls.py` runs them.

A scenario is called inside `fake_cuda()`, and uses `checked()` or `run_checked`. It must pass as it is, and one of a
file's scenarios must raise `RaceError` if any one `wait_stream`, `wait_event` or `record_stream` of that file is
ignored. They run in order until one does, so the cheapest comes first.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from unittest import mock

import torch

from decent_opt.buckets.host_copy import HostCopy, to_device, wait_for_copies
from decent_opt.communication import connect
from decent_opt.communication.background import Background
from decent_opt.integrations._internal.deepspeed.gradient_shards import gradient_shards
from decent_opt.integrations._internal.deepspeed.sharded.stage3_weights import _SideStreamWork
from decent_opt.integrations._internal.fsdp1.backlog import Backlog
from decent_opt.native import gpu
from tests.gpu import sharded_training
from tests.gpu.checking import checked, run_checked
from tests.gpu.fake import DEVICE, to_cuda
from tests.gpu.hook_training import gradients


def download_and_upload() -> None:
    with checked():
        used = to_cuda(torch.zeros(4))
        dropped = to_cuda(torch.zeros(4))
        message = HostCopy(used + 1).read()  # of a temporary, like the statistics of a round
        to_device(message, used)
        to_device(message, dropped)
        del dropped  # as when a round fails before it has waited for its copies
        wait_for_copies(DEVICE)
        assert used.tolist() == [1] * 4


def background_exchanges() -> None:
    def work(rank: int) -> list[float]:
        transport = connect()
        background = Background(transport)

        def start(buffer: torch.Tensor) -> None:
            background.run(lambda: transport.average_([buffer]), buffer)

        used = to_cuda(torch.ones(4)) * rank
        start(used)
        start(to_cuda(torch.ones(4)))  # dropped, as when a backward pass fails
        background.wait()
        return used.tolist()

    assert run_checked(work, 2) == [[0.5] * 4] * 2


def block_hook_in_bf16() -> None:
    with checked():
        gradients("blocks", "cuda", 2, torch.bfloat16)


def sharded_steps() -> None:
    with mock.patch.object(gpu, "usable", return_value=False):
        sharded_training.train([[0], [1]], lossless=True)


def prefetch_of_zero3() -> None:
    with checked():
        output = to_cuda(torch.zeros(4))
        _SideStreamWork(partial(output.copy_, output + 1), DEVICE).wait()
        assert output.tolist() == [1] * 4


def overflow_check_of_zero3() -> None:
    with checked(), mock.patch("torch.distributed.get_rank", return_value=0):
        engine = mock.Mock(device=DEVICE, zero_optimization_stage=lambda: 3)
        stream = engine.optimizer.reduce_and_partition_stream = torch.cuda.Stream()
        averaged = to_cuda(torch.ones(4)).div_(2)
        gradient_shards(engine).order_before_step()
        with torch.cuda.stream(stream):
            assert not averaged.isinf().any()


def backlog_of_fsdp1() -> None:
    with checked():
        backlog = Backlog()
        gradients = to_cuda(torch.ones(2, 4))
        torch.cuda.synchronize()
        with torch.cuda.stream(torch.cuda.Stream()):
            for gradient in gradients:
                gradient.div_(2)
                backlog.add(DEVICE)
        backlog.wait(DEVICE)
        gradients[0].zero_()  # The next gradient can take its memory.


SCENARIOS: dict[str, list[Callable[[], None]]] = {
    "decent_opt/algorithms/sharded/cache.py": [sharded_steps],
    "decent_opt/buckets/host_copy.py": [download_and_upload],
    "decent_opt/communication/background.py": [background_exchanges],
    "integrations/_internal/ddp/block_routes.py": [block_hook_in_bf16],
    "integrations/_internal/deepspeed/gradient_shards.py": [overflow_check_of_zero3],
    "integrations/_internal/deepspeed/sharded/stage3_weights.py": [prefetch_of_zero3],
    "integrations/_internal/fsdp1/backlog.py": [backlog_of_fsdp1],
}
