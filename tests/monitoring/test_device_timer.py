"""Which steps the device's timer samples."""

from unittest import mock

import pytest
import torch

from decent_opt.monitoring.device_timer import EVERY, DeviceTimer


@pytest.mark.parametrize("micro_batches", [2, 4, 6, 8])
def test_a_transfer_in_the_first_micro_batch_counts_once_per_step(micro_batches: int) -> None:
    timer = DeviceTimer()
    timer.device = torch.device("cuda")
    seconds = []
    with mock.patch.object(torch, "cuda") as cuda:
        cuda.is_current_stream_capturing.return_value = False
        cuda.Event().elapsed_time.return_value = 1000
        for index in range(2 + EVERY * micro_batches):
            with timer.span("gradients" if index % micro_batches else "weights"):
                pass
            seconds.append(timer.end_step().get("weights", 0))
    assert sum(seconds) == EVERY
