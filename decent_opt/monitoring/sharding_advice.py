"""The report's lines about a model that is sharded across hosts: its memory, and options that would send less."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Hashable

import torch

from decent_opt.monitoring.announcements import launcher_usage
from decent_opt.monitoring.report import RunReport
from decent_opt.monitoring.wording import format_bytes

_OBSERVED_STEPS = 3  # with the same number of micro-batches, before that number is advised


def note_memory(report: RunReport, device: torch.device, own_bytes: int, all_bytes: int) -> None:
    """Say how much memory the cache and the held gradients take, for this model and for all of this process."""
    place = "host" if device.type == "cpu" else "GPU"
    line = f"the weight cache and held gradients take {format_bytes(own_bytes)} of {place} memory on this rank"
    if all_bytes > own_bytes:
        line += f", and those of other models {format_bytes(all_bytes - own_bytes)}"
    report.note(line)


def note_waiting_cache(report: RunReport) -> None:
    """Say why the first steps have no cache."""
    report.note(
        "the GPU shares the host's memory, so weights are cached and gradients held only after two optimizer steps "
        "have shown how much is free; the option cache_gb sets the limit from the start"
    )


def advise_gpu_memory(report: RunReport, device: torch.device, cache_bytes: int) -> None:
    """Advise moving the cache to the GPU if it clearly fits."""
    # Only advice, and with a wide margin, because the peak so far does not bound longer sequences or evaluation.
    free = torch.cuda.get_device_properties(device).total_memory - torch.cuda.max_memory_reserved(device)
    if 2 * cache_bytes < free:
        report.note(
            f"advice: {format_bytes(free)} of GPU memory have stayed free; "
            f"{report.spell(cache_device='gpu')} moves the cache there and saves its copies over PCIe"
        )


def advise_replicas(report: RunReport, weight_bytes: int, total_bytes: int) -> None:
    """Advise one replica per host if weights are most of the traffic."""
    # Replicas send no weights but twice the gradients. Above this threshold, they would save a third.
    if weight_bytes > 2 * (total_bytes - weight_bytes):
        report.note(
            f"advice: weights are {weight_bytes / total_bytes:.0%} of the traffic; gather them in bfloat16 if they are "
            f"in float32, or if the model fits one host, use {report.replicas_option}, which sends none"
        )


class ExportAdvice:
    """Advises `cached_export` once, if a framework's weight exports send more than the training between them."""

    def __init__(self, framework: str) -> None:
        self._framework = framework
        self._sent_bytes = 0
        self._is_done = False

    def count_export(self, report: RunReport, export_bytes: int, sent_bytes: int, applies: Callable[[], bool]) -> None:
        """Count an export that sends at least `export_bytes` per rank, after `sent_bytes` of training in total.

        Args:
            applies: Returns whether the option would apply to this model.
        """
        training_bytes = sent_bytes - self._sent_bytes
        self._sent_bytes = sent_bytes
        if 0 < training_bytes < export_bytes and not self._is_done:
            self._is_done = True
            if not applies():
                return
            report.note(
                f"advice: {self._framework} sends at least {format_bytes(export_bytes)} per rank to export the "
                f"weights, after {format_bytes(training_bytes)} to train them; if the inference engine only casts them "
                f"to the dtype of training, {launcher_usage().spell(cached_export=True)} takes them from the cache"
            )


class AccumulationAdvice:
    """Advises `micro_batches` if the same gradients regularly cross the network several times per optimizer step."""

    def __init__(self, report: RunReport, micro_batches: int | None) -> None:
        self._report = report
        self._is_done = micro_batches is not None
        self._step = 0
        self._passes = 0  # all backward passes, as the option counts them, even those that reduce nothing
        self._exchanges: Counter[Hashable] = Counter()
        self._earlier: deque[tuple[int, int]] = deque(maxlen=_OBSERVED_STEPS)

    def begin_backward(self, optimizer_steps: int) -> None:
        """Count a backward pass that follows this number of optimizer steps."""
        if self._step != optimizer_steps:
            self._step = optimizer_steps
            self._end_step()
        self._passes += 1

    def count_exchange(self, gradient: Hashable) -> None:
        """Note that a gradient has crossed the network."""
        self._exchanges[gradient] += 1

    def _end_step(self) -> None:
        exchanges = max(self._exchanges.values(), default=0)
        self._earlier.append((exchanges, self._passes))
        if exchanges > 1 and self._earlier.count(self._earlier[-1]) == _OBSERVED_STEPS and not self._is_done:
            self._is_done = True
            self._report.note(
                f"advice: gradients cross the network {exchanges} times per optimizer step; "
                f"{self._report.spell(micro_batches=self._passes)} sends them once"
            )
        self._passes = 0
        self._exchanges.clear()
