"""Locate the parameters in Megatron's flat buckets, which its distributed optimizer cuts into equal shards."""

from __future__ import annotations

from collections.abc import Container, Hashable
from typing import Any, cast

from torch import Tensor

from decent_opt.allreduce.sharded.layout import BufferLayout, FlatPart, matrices_of_parts
from decent_opt.compression.tiles import Matrix


class Bucket:
    """One bucket of a `_ParamAndGradBuffer`.

    It keeps none of its tensors, because some programs replace them when they offload the model.
    """

    def __init__(self, buffer: Any, bucket: Any, duplicates: Container[Tensor]) -> None:
        self._bucket = bucket
        # The bucket's own `param_to_index` omits the padding between parameters in some versions.
        offsets = {parameter: buffer.param_index_map[parameter][0] - bucket.offset for parameter in bucket.params_list}
        ordered = sorted(offsets.items(), key=lambda item: item[1])
        self._parts = [FlatPart((self, offset), offset, tuple(p.shape), p in duplicates) for p, offset in ordered]
        self.keys = {parameter: (self, offset) for parameter, offset in ordered}
        self._layouts: dict[int, BufferLayout] = {}

    @property
    def gradients(self) -> Tensor:
        """Its flat gradients."""
        return cast(Tensor, self._bucket.grad_data)

    @property
    def weights(self) -> Tensor | None:
        """Its flat weights, or None without the distributed optimizer."""
        return cast(Tensor | None, self._bucket.param_data)

    def layout(self, ranks: int) -> BufferLayout:
        """Return the layout of its reduce-scatter."""
        if ranks not in self._layouts:
            width = len(self.gradients) // ranks
            self._layouts[ranks] = BufferLayout.flat(self._parts, ranks, width, self.gradients.dtype)
        return self._layouts[ranks]

    def has(self, values: Tensor) -> bool:
        """Return whether a tensor is a part of its gradients or weights."""
        buffers = [buffer for buffer in (self.gradients, self.weights) if buffer is not None]
        return any(0 <= values.data_ptr() - buffer.data_ptr() < buffer.nbytes for buffer in buffers)

    def matrices_in(self, gradients: Tensor) -> dict[Matrix, Hashable]:
        """Locate the parameters in all of its gradients, or in one shard of them."""
        first = int(gradients.storage_offset()) - int(self.gradients.storage_offset())
        return matrices_of_parts(self._parts, first, len(gradients))
