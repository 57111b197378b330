"""`tau="auto"`: take the measurements that the rule in `config/shares.py` needs, and agree on p and the rank.

A run starts with whole gradients. The ranks compare their learning rates at steps 8, 16, 32, 48 and so on, which takes
a few round trips. They measure the weights and the link at steps 8, 16, 32, 64 and so on, and later at every 256th.
Each value is a maximum over the ranks, so all of them decide alike. Other steps neither communicate nor wait for a GPU.

Any step may be a run's last, so p grows with its steps so far. If the engine says how many are left, half of their
total counts instead, and the comparisons begin at step 3.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterable, Sequence
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from decent_opt.communication import Transport
from decent_opt.communication.link_probe import Link, LinkProbe, MaxOverRanks, slices_for
from decent_opt.config.shares import MAX_RANK, highest_rank, highest_rate, most_slices, weight_share_for
from decent_opt.monitoring.announcements import with_details
from decent_opt.monitoring.report import RunReport
from decent_opt.monitoring.wording import format_seconds
from decent_opt.replica.known_updates import peak_step, why_step_is_unknown
from decent_opt.replica.weight_size import USUAL_RMS, Weight, weight_rms, weight_sums
from decent_opt.sparse.regularity import SHORTEST_SERIES

FIRST_STEP = 8
FIRST_STEP_OF_KNOWN_RUN = SHORTEST_SERIES + 1
RATE_GAP = 16
LINK_GAP = 256
_MIN_TRANSFER = 0.005  # Shorter times are mostly the scheduler's.


class AutoShare:
    """Chooses one model's p. `levels` are transports that, one after the other, reach all of its ranks.

    Attributes:
        link: By default, that of an all-reduce over `levels`.
        parameters: Returns the model's, including frozen ones. Without any, the optimizers' tensors count.
        weights: Replaces them if the engine has flattened them, which hides the shapes of adapters.
        max_over_peers: Includes ranks that `levels` do not reach, and that must choose alike.
        elements: Counts the gradients on `device` that this rank would have sent so far, if all were whole.
        factor_entries: Counts the elements of their low-rank factors, likewise.
        max_rank: The limit on the rank of those factors, which `choose` fits to the link.
        steps_left: The run's remaining steps, including the current one, if they are known.
        report: The model's, from its first exchange on.
    """

    def __init__(self, levels: Sequence[Transport], bits: int, is_sharded: bool) -> None:
        self.link: Link | None = None
        self.parameters: Callable[[], Iterable[Tensor]] = tuple
        self.weights: Callable[[], Iterable[Weight]] = tuple
        self.max_over_peers: MaxOverRanks = list
        self.elements = 0
        self.factor_entries = 0
        self.max_rank = MAX_RANK
        self.device = torch.device("cpu")
        self.steps_left: int | None = None
        self.report = RunReport()
        self._levels = levels
        self._bits = bits
        self._is_sharded = is_sharded
        self._probe = LinkProbe()
        self._host_probe = LinkProbe()
        self._optimizers: WeakKeyDictionary[Optimizer, bool] = WeakKeyDictionary()  # with whether each is additive
        self._sums: Tensor | None = None  # of the weights, until the ranks have added them up
        self._rms = 0.0
        self._ranks = 1.0  # that `levels` reach
        self._rate = math.inf
        self._times: tuple[float, float] | None = None  # the result of `_measure_times`
        self._whole_seconds: float | None = None  # of a whole gradient on its own path, if that is another one
        self._codec_seconds = 0.0  # of a whole gradient
        self._has_chosen = False
        self._rate_step = FIRST_STEP
        self._link_step = FIRST_STEP

    @property
    def is_about_to_start(self) -> bool:
        """Whether these are the first steps of a known run, whose norms the first slices will need."""
        return self.steps_left is not None and not self._has_chosen

    def count_down(self, steps_left: int | None) -> None:
        """Set `steps_left`. All ranks must pass the same value before the same step."""
        self.steps_left = steps_left
        if self.is_about_to_start:
            self._rate_step = self._link_step = FIRST_STEP_OF_KNOWN_RUN

    def before_update(self, optimizer: Optimizer, is_additive: bool, step: int) -> None:
        """Note one of the model's optimizers. Measure the weights if that is due, since no pass has gathered them."""
        self._optimizers[optimizer] = is_additive
        if step + 1 >= self._link_step and self._sums is None:
            weights = list(self.weights()) or [Weight.of(one, one.requires_grad) for one in self.parameters()]
            if not any(weight.is_trained and weight.values is not None for weight in weights):
                stepped = [
                    tensor for one in self._optimizers for group in one.param_groups for tensor in group["params"]
                ]
                # An engine's master weights need not require gradients.
                weights = [Weight.of(one, one.requires_grad or not isinstance(one, nn.Parameter)) for one in stepped]
            self._sums = weight_sums(weights, self.device)

    def is_due(self, step: int) -> bool:
        """Return whether `choose` communicates in a step."""
        return step >= self._rate_step

    def choose(self, step: int, earlier_steps: int, current: int) -> int:
        """Return p for a step, after a checkpoint's `earlier_steps`. Collective if that is due, on an idle link."""
        if not self.is_due(step):
            return current
        is_first = not self._has_chosen
        self._has_chosen = True
        self._rate_step = step + min(step, RATE_GAP)
        if is_due := step >= self._link_step:
            self._link_step = step + min(step, LINK_GAP)
            self._rms = self._weight_rms()

        # A warm-up that does not declare its peak is expected to continue until the next comparison.
        rate = self._peak_rate(USUAL_RMS)
        growth = self._rate_step / step if rate > self._rate else 1.0
        self._rate = rate
        measured = self._peak_rate(self._rms) / self._rms if self._rms > 0 else math.inf
        factors = 16 * self.factor_entries / (self._bits * max(1, self.elements))  # relative to a whole gradient
        codec = self.report.codec_seconds if current == 1 else self._codec_seconds
        own = [growth * measured, growth * rate / USUAL_RMS, self._ranks, factors, codec]
        ratio, assumed, ranks, factors, self._codec_seconds = self._max_over_ranks(own)
        # Other groups may hold copies of these weights. A vote with them could deadlock a pipeline.
        has_other_groups = dist.is_initialized() and ranks < dist.get_world_size() and self.max_over_peers is list
        if has_other_groups:
            ratio = assumed
        length = earlier_steps + step
        if self.steps_left is not None:  # A lag costs twice as much from the start on, when the rate is highest.
            length = (length + self.steps_left - 1) // 2
        most = most_slices(ratio, length, self._is_sharded)
        reasons = [self._explain_rate(ratio)]
        slices = 1
        earlier_rank = self.max_rank
        if has_other_groups:
            slices = min(most, 2)
            reasons.append("the job has other data-parallel groups, so the RMS is assumed and the link is not measured")
        elif most > 1:
            if is_due or self._times is None:
                self._times = self._measure_times(step)
            compute, late = self._times
            whole = late if self._whole_seconds is None else self._whole_seconds
            if compute and whole > _MIN_TRANSFER:
                slices = slices_for(compute, whole, late, most, current, self._codec_seconds)
            # The factors take the path of whole gradients.
            self.max_rank = highest_rank(whole / compute * factors if slices > 1 else 0.0, ratio)
            reasons += self._explain_link(compute, whole, late, slices, most, ratio)
        if slices > 1 and self.max_rank < MAX_RANK:
            reasons.append(f"the link also limits the factors to rank {self.max_rank}, which a fixed tau does not")
        if slices != current or is_first or (slices > 1 and self.max_rank != earlier_rank):
            sent = "whole gradients" if slices == 1 else f"1/{slices} of each gradient"
            weights = {"weight_share": weight_share_for(slices)} if self._is_sharded else {}
            options = self.report.spell(algorithm="sparse", tau=1 / slices, **weights)
            choice = f"chose {sent} from step {earlier_steps + step}; to keep that fixed, use {options}"
            self.report.note(with_details(choice, "; ".join(reasons)))
        return slices

    def _explain_rate(self, ratio: float) -> str:
        if ratio < math.inf:
            highest = highest_rate(self._is_sharded)
            limit = f", and any delay needs at most {highest:g}" if ratio > highest else ""
            return f"the learning rate is {ratio:.2g} times the weights' RMS{limit}"
        if not all(self._optimizers.values()):
            return "the optimizer allows no look-ahead"
        cause = why_step_is_unknown(self._optimizers) or "no rate could be compared with the weights"
        return f"{cause}, so a delay may be unsafe; to delay anyway, set tau"

    def _explain_link(
        self, compute: float, whole: float, late: float, slices: int, most: int, ratio: float
    ) -> list[str]:
        spelled = [format_seconds(round(seconds, 4)) for seconds in (compute, whole, late)]
        reasons = ["a step computes for {}; a whole gradient takes {} to send".format(*spelled)]
        if self._whole_seconds is not None:
            reasons[0] += f", or {spelled[2]} through host memory, as slices travel"
        if slices > slices_for(compute, whole, late, most, slices):
            reasons.append(f"its codec takes {format_seconds(round(self._codec_seconds, 4))}")
        later = slices_for(compute, whole, late, most_slices(ratio, sys.maxsize, self._is_sharded))
        if slices == 1 and (whole <= _MIN_TRANSFER or slices_for(compute, whole, whole, 2, 1) == 1):
            reasons.append("the link is fast enough for whole gradients")
        elif later > most:
            reasons.append(f"the link calls for 1/{later}, which a longer run gets")
        elif slices == 1:
            reasons.append("slices would take longer")
        return reasons

    def _peak_rate(self, rms: float) -> float:
        """Return the highest rate on Adam's scale, or infinity if the optimizers allow no delay."""
        allows_delay = self._optimizers and all(self._optimizers.values())
        return peak_step(self._optimizers, rms) if allows_delay else math.inf

    def _weight_rms(self) -> float:
        sums = [0.0] * 4 if self._sums is None else self._sums.tolist()
        self._sums = None
        self._ranks = 1.0
        for level in self._levels:
            self._ranks, *sums = map(sum, zip(*level.gather([self._ranks, *sums]), strict=True))
        if not any(sums):  # A loss scaler may have skipped the step.
            return self._rms
        return float(weight_rms(torch.tensor(sums, dtype=torch.float64, device="cpu")))

    def _measure_times(self, step: int) -> tuple[float, float]:
        """Return the seconds of a step's compute, and those of a whole gradient's bytes on the path of the slices."""
        transport, receivers, senders, share = self.link or Link.of_replicas(self._levels)
        # The slices of replicas travel through host memory and gloo (`late_transfers.py`), and all else on the device.
        has_two_paths = not self._is_sharded and self.device.type != "cpu"
        own = [self.report.compute_seconds, share * self.elements / (step - 1) * self._bits / 8, float(has_two_paths)]
        # As a barrier, this keeps stragglers out of the link's time.
        compute, nbytes, any_has_two_paths = self._max_over_ranks(own)

        def transfer_seconds(probe: LinkProbe, device: torch.device) -> float:
            for _ in range(1 if self._times else 2):  # A probe's first messages may fit into a shaped link's burst.
                sizes = round(nbytes), compute / 2
                times = probe.measure(transport, receivers, senders, *sizes, device, self._max_over_ranks)
                self.report.add_traffic(probe.sent_bytes)
            return times.transfer

        whole = transfer_seconds(self._probe, self.device)
        if not any_has_two_paths:
            return compute, whole
        self._whole_seconds = whole
        return compute, transfer_seconds(self._host_probe, torch.device("cpu"))

    def _max_over_ranks(self, values: list[float]) -> list[float]:
        for level in self._levels:
            values = [max(column) for column in zip(*level.gather(values), strict=True)]
        return self.max_over_peers(values)
