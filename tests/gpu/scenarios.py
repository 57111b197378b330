"""For each source file that orders streams, the scenarios that need its calls. `test_stream_calls.py` runs them.

A scenario is called inside `fake_cuda()`, and uses `checked()` or `run_checked`. It must pass as it is, and one of a
file's scenarios must raise `RaceError` if any one `wait_stream`, `wait_event` or `record_stream` of that file is
ignored. They run in order until one does, so the cheapest comes first.
"""

from __future__ import annotations

from collections.abc import Callable

import torch

from decent_opt.buckets.host_copy import HostCopy, to_device, wait_for_copies
from decent_opt.communication import connect
from decent_opt.communication.background import Background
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


SCENARIOS: dict[str, list[Callable[[], None]]] = {
    "decent_opt/buckets/host_copy.py": [download_and_upload],
    "decent_opt/communication/background.py": [background_exchanges],
    "integrations/_internal/ddp/block_routes.py": [block_hook_in_bf16],
}
