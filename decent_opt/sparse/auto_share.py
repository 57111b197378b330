"""`tau="auto"`: take the measurements that the rule in `config/shares.py` needs, and agree on p and the rank.

A run starts with whole gradients. The ranks compare their learning rates at steps 8, 16, 32, 48 and so on, which takes
a few round trips. They measure the weights and the link at steps 8, 16, 32, 64 and so on, and later at every 256th.
Each value is a maximum over the ranks, so all of them decide alike. Other steps neither communicate nor wait for a GPU.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterable, Sequence
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from decent_opt.communication import Transport
from decent_opt.communication.link_probe import Link, LinkProbe, MaxOverRanks, rung
from decent_opt.config.shares import HIDDEN_SHARE, MAX_RANK, highest_rank, highest_rate, most_slices, weight_share_for
from decent_opt.monitoring.announcements import with_details
from decent_opt.monitoring.report import RunReport
from decent_opt.monitoring.wording import format_seconds
from decent_opt.replica.weight_size import weight_sums

FIRST_STEP = 8
RATE_GAP = 16
LINK_GAP = 256
_USUAL_RMS = 0.02
_MIN_TRANSFER = 0.005  # Shorter times are mostly the scheduler's.


class AutoShare:
    """Chooses one model's p. `levels` are transports that, one after the other, reach all of its ranks.

    Attributes:
        link: By default, that of an all-reduce over `levels`.
        parameters: Returns the model's, including frozen ones. Without any, the optimizers' tensors count.
        max_over_peers: Includes ranks that `levels` do not reach, and that must choose alike.
        elements: Counts the gradients on `device` that this rank would have sent so far, if all were whole.
        factor_entries: Counts the elements of their low-rank factors, likewise.
        max_rank: The limit on the rank of those factors, which `choose` fits to the link.
        report: The model's, from its first exchange on.
    """

    def __init__(self, levels: Sequence[Transport], bits: int, is_sharded: bool) -> None:
        self.link: Link | None = None
        self.parameters: Callable[[], Iterable[Tensor]] = tuple
        self.max_over_peers: MaxOverRanks = list
        self.elements = 0
        self.factor_entries = 0
        self.max_rank = MAX_RANK
        self.device = torch.device("cpu")
        self.report = RunReport()
        self._levels = levels
        self._bits = bits
        self._is_sharded = is_sharded
        self._probe = LinkProbe()
        self._optimizers: WeakKeyDictionary[Optimizer, bool] = WeakKeyDictionary()  # with whether each is additive
        self._sums: tuple[Tensor, int] | None = None  # of the weights, until the ranks have added them up
        self._rms = 0.0
        self._ranks = 1.0  # that `levels` reach
        self._rate = math.inf
        self._times: tuple[float, float] | None = None  # of a step's compute, and of sending a whole gradient
        self._rate_step = FIRST_STEP
        self._link_step = FIRST_STEP

    def before_update(self, optimizer: Optimizer, is_additive: bool, step: int) -> None:
        """Note one of the model's optimizers. Measure the weights if that is due, since no pass has gathered them."""
        self._optimizers[optimizer] = is_additive
        if step + 1 >= self._link_step and self._sums is None:
            stepped = [tensor for one in self._optimizers for group in one.param_groups for tensor in group["params"]]
            for tensors, are_trained in ((self.parameters(), False), (stepped, True)):
                marked = ((getattr(one, "ds_tensor", one), are_trained or one.requires_grad) for one in tensors)
                self._sums = weight_sums(((getattr(w, "_local_tensor", w), mark) for w, mark in marked), self.device)
                if self._sums[1]:
                    return

    def is_due(self, step: int) -> bool:
        """Return whether `choose` communicates in a step."""
        return step >= self._rate_step

    def choose(self, step: int, earlier_steps: int, current: int) -> int:
        """Return p for a step, after a checkpoint's `earlier_steps`. Collective if that is due, on an idle link."""
        if not self.is_due(step):
            return current
        is_first = self._rate_step == FIRST_STEP
        self._rate_step = step + min(step, RATE_GAP)
        if is_due := step >= self._link_step:
            self._link_step = step + min(step, LINK_GAP)
            self._rms = self._weight_rms()

        # A warm-up that does not declare its peak is expected to continue until the next comparison.
        rate = self._peak_rate()
        expected = rate * self._rate_step / step if rate > self._rate else rate
        self._rate = rate
        factors = 16 * self.factor_entries / (self._bits * max(1, self.elements))  # relative to a whole gradient
        own = [expected / self._rms if self._rms > 0 else math.inf, expected, self._ranks, factors]
        ratio, expected, ranks, factors = self._max_over_ranks(own)
        # Other groups may hold copies of these weights. A vote with them could deadlock a pipeline.
        has_other_groups = dist.is_initialized() and ranks < dist.get_world_size() and self.max_over_peers is list
        if has_other_groups:
            ratio = expected / _USUAL_RMS
        most = most_slices(ratio, earlier_steps + step, self._is_sharded)
        limit = f", and any delay needs at most {highest_rate(self._is_sharded):g}" if most == 1 else ""
        reasons = [f"the learning rate is {ratio:.2g} times the weights' RMS{limit}"] if ratio < math.inf else []
        slices = 1
        earlier_rank = self.max_rank
        if has_other_groups:
            slices = min(most, 2)
            reasons.append("the job has other data-parallel groups, so the RMS is assumed and the link is not measured")
        elif most > 1:
            if is_due or self._times is None:
                self._times = self._measure_times(step)
            compute, transfer = self._times
            need = transfer / (HIDDEN_SHARE * compute) if compute and transfer > _MIN_TRANSFER else 0.0
            slices = min(most, rung(need, most, current))
            self.max_rank = highest_rank(need * HIDDEN_SHARE * factors if slices > 1 else 0.0, ratio)
            spelled = [format_seconds(round(seconds, 4)) for seconds in self._times]
            reasons.append("a step computes for {}; a whole gradient takes {} to send".format(*spelled))
            if slices == 1:
                reasons.append("the link is fast enough for that")
            elif (later := rung(need, most_slices(ratio, sys.maxsize, self._is_sharded))) > most:
                reasons.append(f"the link calls for 1/{later}, which a longer run gets")
        if slices > 1 and self.max_rank < MAX_RANK:
            reasons.append(f"the link also limits the factors to rank {self.max_rank}, which a fixed tau does not")
        if slices != current or is_first or (slices > 1 and self.max_rank != earlier_rank):
            sent = "whole gradients" if slices == 1 else f"1/{slices} of each gradient"
            weights = {"weight_share": weight_share_for(slices)} if self._is_sharded else {}
            options = self.report.spell(algorithm="sparse", tau=1 / slices, **weights)
            choice = f"chose {sent} from step {earlier_steps + step}; to keep that fixed, use {options}"
            self.report.note(with_details(choice, "; ".join(reasons)))
        return slices

    def _peak_rate(self) -> float:
        """Return the highest rate that is in force or scheduled, or infinity if the optimizers allow no delay."""
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        if not all(self._optimizers.values()) or any(group.get("lr") is None for group in groups):
            return math.inf
        rates = (group.get(name) for group in groups for name in ("lr", "initial_lr", "max_lr"))
        return max((float(rate) for rate in rates if rate is not None), default=math.inf)

    def _weight_rms(self) -> float:
        squares, trained = (float(self._sums[0]), float(self._sums[1])) if self._sums else (0.0, 0.0)
        self._sums = None
        self._ranks = 1.0
        for level in self._levels:
            squares, trained, self._ranks = map(sum, zip(*level.gather((squares, trained, self._ranks)), strict=True))
        return math.sqrt(squares / trained) if trained else self._rms  # A loss scaler may have skipped the step.

    def _measure_times(self, step: int) -> tuple[float, float]:
        transport, receivers, senders, share = self.link or Link.of_replicas(self._levels)
        own = [self.report.compute_seconds, share * self.elements / (step - 1) * self._bits / 8]
        compute, nbytes = self._max_over_ranks(own)  # As a barrier, this keeps stragglers out of the link's time.
        for _ in range(1 if self._times else 2):  # A probe's first messages may fit into a shaped link's burst.
            sizes = round(nbytes), compute / 2
            times = self._probe.measure(transport, receivers, senders, *sizes, self.device, self._max_over_ranks)
            self.report.add_traffic(self._probe.sent_bytes)
        return compute, times.transfer

    def _max_over_ranks(self, values: list[float]) -> list[float]:
        for level in self._levels:
            values = [max(column) for column in zip(*level.gather(values), strict=True)]
        return self.max_over_peers(values)
