"""One of two DDP ranks, from the end of its backward pass to the end of its optimizer's step."""

from __future__ import annotations

from itertools import accumulate

import torch
import torch.distributed as dist
from torch import Tensor, nn

from benchmarks.gpu.echo import EchoTransport
from benchmarks.gpu.kernels import gradient
from benchmarks.gpu.models import Shapes
from benchmarks.gpu.timing import DEVICE
from decent_opt import DecentConfig, Decentralized
from decent_opt.collectives.buckets import Bucket, Sums
from decent_opt.communication import DistributedTransport
from decent_opt.compression.tiles import matrix_of
from decent_opt.exchange.allreduce import QuantizedAllReduce

PERIOD = 8  # of `sparse` and `cpd`
_DDP_BUCKET_BYTES = 25 * 2**20


class ReplicatedRank:
    """A float32 model with fused AdamW and clipping.

    Args:
        method: "allreduce", "sparse", "cpd", or "plain" for no exchange at all.
    """

    def __init__(self, shapes: Shapes, method: str, itself: DistributedTransport) -> None:
        model = nn.ParameterList(0.02 * torch.randn(shape, device=DEVICE) for group in shapes for shape in group)
        self._parameters = list(model)
        self._buckets = _ddp_buckets(self._parameters)
        self._gradients = [gradient((sum(map(Tensor.numel, bucket)),), torch.float32) for bucket in self._buckets]
        if method == "sparse":  # The stand-in has the same zeros as this rank, which would count as a mask.
            for flat in self._gradients:
                flat.masked_fill_(flat == 0, 2**-20)
        self._buffers = [flat.clone() for flat in self._gradients]
        for bucket, buffer in zip(self._buckets, self._buffers, strict=True):
            for parameter, part in zip(bucket, buffer.split(list(map(Tensor.numel, bucket))), strict=True):
                parameter.grad = part.view_as(parameter)

        self._transport = EchoTransport(2, itself)
        self._optimizer = torch.optim.AdamW(self._parameters, lr=2e-5, fused=True)
        self._clip = nn.utils.clip_grad_norm_
        self._allreduce = None
        if method in ("allreduce", "sparse"):
            share = {"tau": 1 / PERIOD} if method == "sparse" else {}
            config = DecentConfig(algorithm=method, report=False, **share)
            self._allreduce = QuantizedAllReduce.from_config(config, (self._transport, None))
        elif method == "cpd":
            options = {"algorithm": "cpd", "period": PERIOD, "report": False}
            self._optimizer = Decentralized(self._optimizer, model=model, transport=self._transport, **options)
            self._clip = self._optimizer.clip_grad_norm_

    def step(self) -> None:
        """Restore the gradients, make the calls of DDP's hook, clip and step."""
        torch._foreach_copy_(self._buffers, self._gradients)
        if self._allreduce is not None:
            for bucket, buffer in zip(self._buckets, self._buffers, strict=True):
                offsets = accumulate(map(Tensor.numel, bucket), initial=0)
                matrices = list(map(matrix_of, bucket, offsets))
                self._allreduce.start(Bucket(buffer, matrices, bucket, Sums(bucket, matrices), overlaps=True))
            self._allreduce.end_step()
        self._clip(self._parameters, 1.0)
        self._optimizer.step()

    def close(self) -> None:
        if isinstance(self._optimizer, Decentralized):
            self._optimizer.close()
        if self._allreduce is not None:
            self._allreduce.close()
        self._transport.close()


def _ddp_buckets(parameters: list[nn.Parameter]) -> list[list[nn.Parameter]]:
    """Return the buckets that DDP forms after its first step."""
    ready = parameters[::-1]
    limits = [dist._DEFAULT_FIRST_BUCKET_BYTES, _DDP_BUCKET_BYTES]
    assignment, _ = dist._compute_bucket_assignment_by_size(ready, limits, [], list(range(len(ready))))
    return [[ready[index] for index in indices] for indices in assignment]
