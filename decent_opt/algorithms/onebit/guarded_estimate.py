"""Apply the estimate of `second_moment.py` around the step of an optimizer that may skip all or part of its update.

`prepare_` subtracts from v what Adam's step is going to add, so v can be negative until then. An optimizer that skips
its update after a loss spike, or scales it down, would take the square root of that. Here v is valid at all times:

    before the step:  a = of_v v + of_g g^2;   v <- max(a, 0) + of_m m^2
    after the step:   v <- v + beta2 min(a, 0), or its old value wherever the step has left it unchanged

After a full step, v is the same as with `prepare_`. The price is a copy of v for the duration of the step. Skipped
elements are found by value, because step counts on an accelerator cannot be read and may advance regardless.
"""

from __future__ import annotations

import torch
from torch import Tensor

from decent_opt.algorithms.onebit.grad_noise import are_plain
from decent_opt.native import gpu


class GuardedEstimate:
    """Modifies the second moments `v` for one step. Call `complete_` after the step, even if it has raised.

    Args:
        v, m, g: The moments and gradients of some parameters, all of the same dtype and device.
        weights: `(of_v, of_m, of_g)`, see `second_moment.Weights`.
        fused: Whether to use the Triton kernel, see `can_fuse`.
    """

    def __init__(
        self,
        v: list[Tensor],
        m: list[Tensor],
        g: list[Tensor],
        weights: tuple[float, float, float],
        beta2: float,
        fused: bool = False,
    ) -> None:
        self._v = v
        self._m = m
        self._g = g
        self._weights = weights
        self._beta2 = beta2
        self._fused = fused
        # A full step keeps at least the weight of g^2 of its result. This bound therefore limits only partial steps.
        _, _, of_g = weights
        self._kept = 1 + of_g * beta2 / (1 - beta2)
        if fused:
            self._old = v[0].new_empty(sum(map(Tensor.numel, v)))
            self._launch(completes=False)
        else:
            self._old = _joined(v)
            given, _ = self._split()
            self._write_(given)

    def complete_(self) -> None:
        """Subtract what could not be subtracted before the step, and restore the elements that it has skipped."""
        if self._fused:
            self._launch(completes=True)
            return
        given, remainder = self._split()  # `given` is the same as before wherever the step has left m unchanged
        now = _joined(self._v)
        least = now * self._kept
        completed = torch.maximum(remainder.mul_(self._beta2).add_(now).to(now.dtype), least)
        self._write_(torch.where(now == given, self._old, completed))

    def _launch(self, completes: bool) -> None:
        old = self._old.split([v.numel() for v in self._v])
        gpu.guard_squares_([self._v, self._m, self._g, old], (*self._weights, self._beta2, self._kept), completes)

    def _split(self) -> tuple[Tensor, Tensor]:
        """Return the second moment that the step starts from, and the negative remainder min(a, 0)."""
        of_v, of_m, of_g = self._weights
        dtype = torch.promote_types(self._old.dtype, torch.float32)
        # A step is often skipped precisely because its gradients are not finite.
        a = _joined(self._g).to(dtype).square_().nan_to_num_(nan=0.0, posinf=0.0).mul_(of_g).add_(self._old, alpha=of_v)
        given = _joined(self._m).to(dtype).square_().mul_(of_m).add_(a.clamp(min=0))
        return given.to(self._old.dtype), a.clamp_(max=0)

    def _write_(self, values: Tensor) -> None:
        pieces = values.split([v.numel() for v in self._v])
        torch._foreach_copy_(self._v, [piece.view(v.shape) for piece, v in zip(pieces, self._v, strict=True)])


def can_fuse(v: list[Tensor], m: list[Tensor], g: list[Tensor]) -> bool:
    """Return whether the Triton kernel can process these tensors."""
    device = v[0].device
    return has_kernels(device) and all(are_plain(row, device, gpu.DTYPES) for row in zip(v, m, g, strict=True))


def has_kernels(device: torch.device) -> bool:
    """Return whether the Triton kernel is usable on `device`.

    The first call compiles the kernel and synchronizes with the device.
    """
    return gpu.usable(device, _alike)


def _alike(device: torch.device) -> bool:
    """Return whether the Triton kernel matches the PyTorch implementation around a step that skips the last piece."""
    for dtype in gpu.DTYPES:
        results = []
        for fused in (True, False):
            v, m, g = gpu.samples(3, device, dtype)
            torch._foreach_abs_(v)
            estimate = GuardedEstimate(v, m, g, (0.9, 0.3, -0.1), 0.8, fused)
            torch._foreach_mul_(v[:-1], 2)
            estimate.complete_()
            results.append(v)
        if not gpu.are_close(*results):
            return False
    return True


def _joined(tensors: list[Tensor]) -> Tensor:
    return torch.cat([tensor.reshape(-1) for tensor in tensors])
