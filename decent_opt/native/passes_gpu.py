"""Launchers of `passes_triton.py`. They implement `sparse/passes_reference.py`.

All run on the current stream, and none synchronizes with the host. A group of matrices takes four launches, and
the slices of a whole model two.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import accumulate, chain
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decent_opt.config.shares import MAX_RANK
from decent_opt.native import gpu
from decent_opt.native.passes_table import Group, Place, Slice, slice_table

DTYPES = (torch.float32, torch.bfloat16, torch.float16)
"""The dtypes of gradients that the kernels support."""

# All are powers of two. A thread takes four adjacent elements, so a warp covers 128 columns.
SKETCH_ROWS = 8  # A program takes so many whole rows,
SKETCH_COLUMNS = 512  # and so many of their columns at a time.
SKETCH_WARPS = 4
LEFT_BLOCK = 2048  # One program per matrix takes so many rows of L at a time.
LEFT_WARPS = 16
PROJECT_ROWS = 128  # A program takes a band of about so many rows,
PROJECT_BANDS = 32  # or more if there would be more bands than this,
PROJECT_COLUMNS = 128  # and so many columns,
PROJECT_STEP = 32  # with so many rows at a time.
PROJECT_WARPS = 4
DELIVER_ROWS = 16  # A program takes a tile of this size,
DELIVER_COLUMNS = 512
DELIVER_STEP = 4  # with so many rows at a time.
DELIVER_WARPS = 4
SLICE_BLOCK = 4096
SLICE_WARPS = 8

_COUNTERS = 5  # of a matrix, before those of its columns
_FUSED = {"num_stages": 1, "enable_fp_fusion": True}
_UNFUSED = _FUSED | {"enable_fp_fusion": False}  # Gradients and late parts must match the other implementations' bits.
_zeros: dict[object, Tensor] = {}  # by device and stream


class _Starts(NamedTuple):
    """Where each matrix begins among the programs of three kernels and in two scratch buffers, and where all end."""

    sketch: list[int]
    project: list[int]
    deliver: list[int]
    counters: list[int]
    partials: list[int]


def sketch_(group: Group) -> None:
    """Run the first pass."""
    starts, arguments = _arguments(group)
    counters = _counters(group.factors.device, starts.counters[-1])
    with gpu.on(group.factors.device):
        _kernels().sketch[(starts.sketch[-1],)](
            *arguments, group.sketches, group.counts, counters,
            ROWS=SKETCH_ROWS, COLUMNS=SKETCH_COLUMNS, num_warps=SKETCH_WARPS, **_FUSED,
        )  # fmt: skip


def project_(group: Group) -> None:
    """Run the second pass."""
    starts, arguments = _arguments(group)
    counters = _counters(group.factors.device, starts.counters[-1])
    partials = group.factors.new_empty(starts.partials[-1])
    with gpu.on(group.factors.device):
        _kernels().left_factor[(len(group.entries),)](
            arguments[0], group.sketches, group.factors, BLOCK=LEFT_BLOCK, num_warps=LEFT_WARPS, **_UNFUSED
        )
        _kernels().project[(starts.project[-1],)](
            *arguments, group.rights, group.factors, partials, counters,
            ROWS=PROJECT_ROWS, BANDS=PROJECT_BANDS, COLUMNS=PROJECT_COLUMNS, STEP=PROJECT_STEP,
            num_warps=PROJECT_WARPS, **_FUSED,
        )  # fmt: skip


def deliver_(group: Group, spread: int) -> None:
    """Run the third pass."""
    starts, arguments = _arguments(group)
    with gpu.on(group.factors.device):
        _kernels().deliver[(len(group.entries) + starts.deliver[-1],)](
            *arguments, group.rights, group.factors, spread,
            ROWS=DELIVER_ROWS, COLUMNS=DELIVER_COLUMNS, STEP=DELIVER_STEP, num_warps=DELIVER_WARPS, **_UNFUSED,
        )  # fmt: skip
    torch.autograd.graph.increment_version([entry.gradient for entry in group.entries])


def take_slices_(slices: Sequence[Slice], flat: Tensor) -> None:
    """Move slices of carries into a flat buffer."""
    _move_slices(slices, flat, is_taken=True)


def add_slices_(slices: Sequence[Slice], flat: Tensor) -> None:
    """Add a flat buffer to slices of late parts."""
    _move_slices(slices, flat, is_taken=False)


def _move_slices(slices: Sequence[Slice], flat: Tensor, is_taken: bool) -> None:
    starts = _sums(_tiles(stop - start, SLICE_BLOCK) for start, stop, _ in slices)
    tables = [gpu.table(numbers, torch.int64, flat.device) for numbers in (slice_table(slices), tuple(starts))]
    with gpu.on(flat.device):
        _kernels().move_slices[(starts[-1],)](
            *tables, len(slices), flat, int(is_taken), BLOCK=SLICE_BLOCK, num_warps=SLICE_WARPS, **_UNFUSED
        )


def _arguments(group: Group) -> tuple[_Starts, tuple[Tensor, int, Tensor, Tensor]]:
    """Return the `_Starts`, and a kernel's first arguments: `table`, `count`, `like` and `loss_scale`."""
    device = group.factors.device
    sizes = SKETCH_ROWS, PROJECT_ROWS, PROJECT_BANDS, PROJECT_COLUMNS, DELIVER_ROWS, DELIVER_COLUMNS
    starts, numbers = _starts(tuple(group.places), sizes)
    if isinstance(group.loss_scale, Tensor):
        scale = group.loss_scale.to(device, torch.float32, non_blocking=True)
    else:
        scale = gpu.table((float(group.loss_scale),), torch.float32, device)
    if group.uploaded is None:
        group.uploaded = gpu.upload(group.table + numbers, torch.int64, device)
    return starts, (group.uploaded, len(group.entries), group.entries[0].gradient, scale)


@lru_cache(maxsize=4096)
def _starts(places: tuple[Place, ...], sizes: tuple[int, ...]) -> tuple[_Starts, tuple[int, ...]]:
    sketch_rows, project_rows, most_bands, project_columns, deliver_rows, deliver_columns = sizes
    shapes = [(place.rows, place.columns) for place in places]
    bands = [(min(_tiles(rows, project_rows), most_bands), columns) for rows, columns in shapes]
    starts = _Starts(
        sketch=_sums(_tiles(rows, sketch_rows) for rows, _ in shapes),
        project=_sums(count * _tiles(columns, project_columns) for count, columns in bands),
        deliver=_sums(_tiles(rows, deliver_rows) * _tiles(columns, deliver_columns) for rows, columns in shapes),
        counters=_sums(_COUNTERS + columns for _, columns in shapes),
        partials=_sums(count * MAX_RANK * columns for count, columns in bands),
    )
    return starts, tuple(chain.from_iterable(part[:-1] for part in starts))


def _counters(device: torch.device, count: int) -> Tensor:
    """Return at least so many zeros. Each kernel resets those that it has used, which saves a launch."""
    key = device, gpu.current_stream(device)
    zeros = _zeros.get(key)
    if zeros is None or len(zeros) < count:
        zeros = _zeros[key] = torch.zeros(2 * count, dtype=torch.int32, device=device)
    return zeros


def _sums(counts: Iterable[int]) -> list[int]:
    return list(accumulate(counts, initial=0))


def _tiles(length: int, size: int) -> int:
    return -(-length // size)


def _kernels() -> Any:
    from decent_opt.native import passes_triton  # imported lazily, since Triton is optional

    return passes_triton
