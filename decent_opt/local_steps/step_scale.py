"""The factor by which `scale_steps` multiplies the learning rate of each local step.

Adam divides by the size of the worker's own gradient g_k, which is mostly noise. The mean of n workers' steps is
therefore r times shorter than DDP's step, with r between 1 and sqrt(n). On a sample of fixed coordinates:

    1. Normalize:  s_k = g_k / sqrt(v_k), where v_k is the running mean of g_k^2. It travels with the round's message.
    2. Compare:    P = mean_k |s_k|^2 and M = |mean_k s_k|^2, each smoothed by 0.9 per step;  r = sqrt(P / M).
    3. Scale:      a = clamp(0.003 rms / rate, 1, r), where rms is the size of the weights (`weight_rms`).

The limit in step 3 leaves a rate alone that is already large for the weights, because one worker's noise then does
harm. A worker that hears from only some of the others gets M from the mean inner product C of their samples, as
M = P / n + (1 - 1 / n) C. On a complete graph, that is exact.

Muon and Lion normalize their momentum, which has less noise than g_k, so it takes the place of g_k. The rate in step 3
is the one at which Adam's steps would be as long. Only the optimizers in `replica/known_updates.py` get a factor.

SGD needs no factor, except for what clipping by the worker's own norm takes from it. So its `max_norm` gets the factor
instead, with the size of a clipped step as the rate.

The samples have their own v, so this works however Adam stores its moments. A result is adopted two rounds after
its samples were sent: the host then never waits for a GPU, and saving between two steps cannot change the run.
`scaled_steps.py` applies the factor.
"""

from __future__ import annotations

import base64
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.communication.host_copy import HostCopy
from decent_opt.config import DecentConfig
from decent_opt.local_steps.adam.detect import LearnsFromAverages
from decent_opt.local_steps.state.param_groups import observed, set_observed
from decent_opt.local_steps.state.replica import Replica
from decent_opt.replica.bucket import flatten
from decent_opt.replica.known_updates import known_updates
from decent_opt.replica.weight_size import weight_rms, weight_sums

LIMIT = 0.003  # the largest scaled rate, relative to the weights
SMOOTHING = 0.9
SQUARES_WEIGHT = 0.001  # of a new sample in v, as with Adam's default
# A sample has one byte per 1,024 parameters, within these bounds.
PARAMETERS_PER_COORDINATE, FEWEST_COORDINATES, MOST_COORDINATES = 1024, 256, 2048
_WIRE_DTYPE = torch.float8_e4m3fn  # |s| is at most 32, but far below 1 after the gradients have shrunk
_TOPIC = "scale_steps"
_SHORTEST_RMS_GAP = 8
_LONGEST_RMS_GAP = 256


class Measured(NamedTuple):
    """What the factor depends on, besides a learning rate that the host knows.

    Attributes:
        ratio: r.
        rms: the size of the weights; NaN if an update had just spoiled them, until they are measured again.
        device_rate: the largest of the learning rates that are tensors on a GPU, which the host cannot read in time.
    """

    ratio: float = 1.0
    rms: float = 0.0
    device_rate: float = 0.0

    def factor(self, rate: float | Tensor, update_rms: float = 1.0) -> float:
        """Return a for a parameter group's learning rate, and the size of the update that this rate multiplies."""
        rate = update_rms * (self.device_rate if _is_on_device(rate) else float(rate))
        return max(1.0, min(LIMIT * self.rms / rate, self.ratio)) if rate > 0 and self.rms > 0 else 1.0


class StepScale:
    """Samples one worker's gradients, and compares them with those of its neighbors.

    Attributes:
        updates: the optimizers that step the replica with a known update.
        unknown: the others.
        measured: the values in force. Only `sample` and `load` change them.
    """

    def __init__(self, replica: Replica) -> None:
        updates, unknown = known_updates(replica.stepping)
        self.updates = {optimizer: update for optimizer, update in updates.items() if update.is_scalable}
        self.unknown = [*unknown, *(optimizer for optimizer in updates if optimizer not in self.updates)]
        self._replica = replica
        self._trainable: dict[str, Tensor] = {}
        self._slices: dict[Tensor, range] = {}  # the sampled elements of each parameter
        self._reset()

    @classmethod
    def of(cls, replica: Replica, config: DecentConfig) -> StepScale | None:
        """Return an instance if the options ask for it, unless Adam already divides by the mean gradient's size."""
        has_mean_moment = config.averaged_moment or isinstance(replica.optimizer, LearnsFromAverages)
        return cls(replica) if config.scale_steps and not has_mean_moment else None

    def _reset(self) -> None:
        self.measured = Measured()
        self._gradients: dict[Tensor, Tensor] = {}  # this step's values at those elements
        self._squares = torch.zeros(0, dtype=torch.float32)  # v
        self._samples = 0  # in v
        self._terms = torch.zeros(3, dtype=torch.float32, device=self._replica.device)  # P, M and rms
        self._rms_tensors = 0  # the number of trainable tensors for which rms was computed
        self._next = HostCopy(torch.tensor(Measured(), dtype=torch.float32))
        self._is_stored = False

    # -- the steps of the rule -----------------------------------------------------------------------------------

    @torch.no_grad()
    def observe(self, gradients: Iterable[tuple[Tensor, Tensor | None]], loss_scale: Tensor | None = None) -> None:
        """Copy the sampled elements from pairs of a parameter and its gradient. A step may call this several times."""
        self._choose_coordinates(self._replica.mixed)
        views = {
            p: self._sampled(p, g) for p, g in gradients if p in self._slices and g is not None and not g.is_sparse
        }
        if views:
            values = torch.cat(list(views.values())).float()
            values = (values if loss_scale is None else values / loss_scale).to(self._replica.device)
            self._gradients.update(zip(views, values.split(list(map(len, views.values()))), strict=True))

    @torch.no_grad()
    def include_momenta(self, momenta: Mapping[Tensor, Tensor], weight: float) -> None:
        """Mix the parameters' momenta into the gradients that `observe` has just copied, as their optimizer does."""
        found = [p for p in momenta if p in self._gradients]
        if found:
            ends = [self._sampled(p, momenta[p]).to(self._gradients[p]) for p in found]
            torch._foreach_lerp_([self._gradients[p] for p in found], ends, weight)

    def _sampled(self, parameter: Tensor, values: Tensor) -> Tensor:
        elements = self._slices[parameter]
        return flatten(values)[0][elements.start : elements.stop : elements.step]

    def sample(self) -> Tensor:
        """Adopt the last result, and return s_k as bytes. Call this once per round."""
        trainable = self._replica.mixed
        self._publish(len(trainable))
        self._choose_coordinates(trainable)
        count = sum(map(len, self._slices.values()))
        zeros = torch.zeros(count, dtype=torch.float32, device=self._replica.device)
        if len(self._squares) != count:
            self._squares = torch.zeros_like(zeros)
            self._samples = 0
        found = self._gradients
        pieces = [found[p] if p in found else zeros[: len(elements)] for p, elements in self._slices.items()]
        self._gradients = {}
        gradient = torch.cat(pieces or [zeros]).nan_to_num_(0.0, 0.0, 0.0)  # An overflow counts as no gradient.
        self._samples += 1
        self._squares = self._squares.to(zeros.device).lerp(gradient.square(), max(1 / self._samples, SQUARES_WEIGHT))
        self._squares.nan_to_num_(0.0, 0.0)
        return (gradient / self._squares.sqrt()).nan_to_num_(0.0, 0.0, 0.0).to(_WIRE_DTYPE).view(torch.uint8)

    def compare(self, samples: Sequence[Tensor], workers: float, steps: int) -> None:
        """Update P and M from a round's samples, this worker's among them.

        Args:
            workers: n, of which the samples may come from only some. With weights p_k, it is 1 / sum_k p_k^2.
            steps: the number of steps since the previous round.
        """
        heard = len(samples)
        if heard < 2:
            return
        s = torch.stack(list(samples)).view(_WIRE_DTYPE).float()  # (heard, coordinates)
        own = s.square().sum() / heard
        common = (s.sum(0).square().sum() - heard * own) / (heard * (heard - 1))
        self._terms = self._terms.to(s.device)
        self._terms[:2].lerp_(torch.stack([own, common.lerp(own, 1 / workers)]), 1 - SMOOTHING**steps)

    def _publish(self, trainable_tensors: int) -> None:
        """Adopt the values that the last round has copied to the host, and start copying the current ones."""
        self.measured = Measured(*self._next.read().tolist())
        device = self._replica.device
        self._terms = self._terms.to(device)
        if self._rms_tensors != trainable_tensors or math.isnan(self.measured.rms) or is_rms_due(self._samples):
            self._rms_tensors = trainable_tensors
            # Even shards give nearly the same ratio.
            self._terms[2] = weight_rms(weight_sums(self._replica.weights(), device))
        own, mean, rms = self._terms
        ratio = (own / mean.clamp(min=0)).sqrt().nan_to_num(nan=1.0)
        rates = [group.get("lr") for group in self._replica.optimizer.param_groups]
        on_device = [rate.to(rms).reshape(()) for rate in rates if isinstance(rate, Tensor) and _is_on_device(rate)]
        self._next = HostCopy(torch.stack([ratio, rms, torch.stack(on_device).max() if on_device else rms * 0]))
        if self._is_stored:  # Otherwise the run could later continue from what one rank happened to save.
            set_observed(self._replica.optimizer, _TOPIC, None)
            self._is_stored = False

    def _choose_coordinates(self, trainable: dict[str, Tensor]) -> None:
        """Spread the coordinates evenly over the parameters, unless these are the same as in the last call."""
        if trainable is self._trainable:
            return
        self._trainable = trainable
        parameters = [p for p in trainable.values() if p.device == self._replica.device]
        total = sum(p.numel() for p in parameters)
        count = min(max(total // PARAMETERS_PER_COORDINATE, FEWEST_COORDINATES), MOST_COORDINATES)
        stride = total // count | 1  # An even one would visit only a few columns of each matrix.
        slices = {}
        start = 0
        for parameter in parameters:
            if elements := range(start, parameter.numel(), stride):
                slices[parameter] = elements
            start = (start - parameter.numel()) % stride
        self._gradients = {p: values for p, values in self._gradients.items() if slices.get(p) == self._slices[p]}
        self._slices = slices

    # -- saving and loading --------------------------------------------------------------------------------------

    def store(self) -> None:
        """Write the state into the parameter groups, as text, which every framework can save."""
        if self._rms_tensors:
            counts = torch.tensor([*self.measured, self._samples, self._rms_tensors], dtype=torch.float32)
            values = torch.cat([part.cpu() for part in (counts, self._next.read(), self._terms, self._squares)])
            set_observed(self._replica.optimizer, _TOPIC, base64.b64encode(values.numpy().tobytes()).decode())
            self._is_stored = True

    def load(self) -> None:
        """Continue from what `store` has written, or start measuring if the parameter groups have nothing."""
        self._reset()
        if (text := observed(self._replica.optimizer, _TOPIC)) is not None:
            values = torch.frombuffer(bytearray(base64.b64decode(text)), dtype=torch.float32)
            measured, counts, following, self._terms, self._squares = values.tensor_split([3, 5, 8, 11])
            self.measured = Measured(*measured.tolist())
            self._samples, self._rms_tensors = map(int, counts)
            self._next = HostCopy(following)
            self._is_stored = True


def is_rms_due(count: int) -> bool:
    """Return whether to measure the weights after so many rounds or steps: 0, 8, 16, 32 and so on, then every 256.

    Weights that start at or near zero soon have another size.
    """
    return count % _LONGEST_RMS_GAP == 0 or (count >= _SHORTEST_RMS_GAP and count.bit_count() == 1)


def _is_on_device(rate: float | Tensor) -> bool:
    return isinstance(rate, Tensor) and not rate.is_cpu
