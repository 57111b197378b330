"""Average replicas at about 4 bits per parameter, for the evaluations, saves and barriers that integrations insert.

Each worker k has an estimate R_k of the average, from the state of its rounds. For each bucket, the workers

    1. find the weights that are equal on all of them, which stay bit-exact;
    2. agree on one reference R near the R_k, bit for bit;
    3. set x_k <- R + mean_j Q(x_j - R), with the quantized all-reduce;
    4. repeat step 3 from its result where R was outdated, for example because the script has edited the weights.

CPD-SGDM's R_k = xhat_k + z_k differ, on a complete graph only by rounding.
In step 2, one worker then rounds its R_k to a grid and sends only the lowest bits, from which the others find the same
grid point near their own R_k, as in Moniqua (arXiv 2002.11787). So no reference is stored, and a resumed run computes
the same average. If a checksum shows that the workers have not agreed, they average that bucket exactly.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Sequence
from functools import reduce
from itertools import accumulate
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from decent_opt.buckets.bucket import Bucket, make_buckets
from decent_opt.buckets.collectives import average_
from decent_opt.buckets.compressed import cut_alike, memory_row
from decent_opt.collectives.allreduce.quantized import QuantizedAllReduce
from decent_opt.collectives.state import ExchangeState
from decent_opt.communication import Transport
from decent_opt.communication.transport import send_and_receive
from decent_opt.compression import lossless
from decent_opt.compression.hadamard_reference import BLOCK
from decent_opt.monitoring.progress import Progress

_BUCKET_BYTES = 2**26  # A bucket takes about ten round trips, and scratch memory of six times its float32 size.
_SHORTEST_ROW = 32  # The checksums of shorter rows would cost too much.
_SAMPLED_BLOCKS = 1024
_ROUNDING_MARGIN = 8  # from a sample's largest rounding error to twice the largest of all
_ROUNDING_LIMITS = (2.0**-21, 2.0**-11)  # float32 cannot resolve a finer grid, and larger errors are not from rounding
_NEGLIGIBLE = 2.0**-9  # A difference of this relative size leaves an error far below the precision of bf16.
# R was outdated where step 3 has reduced the squared distance to every worker by _GAIN, from _OUTLIER times the usual.
# The codec's gain is 28 on average, but only a fraction of that in a few blocks.
_GAIN = 3
_OUTLIER = 8
_MAX_PASSES = 4


class Estimate(NamedTuple):
    """A tensor to average with its remainder, and this worker's R_k = copy + term. All are dense in memory."""

    tensor: Tensor
    remainder: Tensor | None
    copy: Tensor
    term: Tensor


class CompressedAverage:
    """One average of a model. Construction and `run_` are collective.

    Args:
        spread: A factor c such that |R_j - R_k| <= c max_i |z_i| apart from rounding.
        host: The transport to the ranks that hold copies of this replica. They divide the buckets among them.
    """

    def __init__(self, transport: Transport, spread: float, host: Transport | None) -> None:
        self._transport = transport
        self._spread = spread
        self._host = host
        self._grid_bits = next((bits for bits in (1, 2, 4) if 2 * spread <= 2**bits), 8)
        # Two workers quantize only once, so they can spare the bit that step 2 costs.
        bits = 3 if transport.size == 2 else 4
        self._allreduce = QuantizedAllReduce(transport, bits, state=ExchangeState(bits))
        self._sent = 0

    def run_(self, estimates: Sequence[Estimate]) -> int:
        """Replace the tensors with their bit-identical average, and return the bytes that this rank has sent."""
        tensors, remainders, copies, terms = zip(*estimates, strict=True)
        rows = [memory_row(tensor) for tensor in tensors]
        buckets = make_buckets(tensors, _BUCKET_BYTES, remainders, rows)
        host = self._host
        own = buckets if host is None else buckets[host.rank :: host.size]
        progress = Progress("averaging the replicas", sum(bucket.numel // 2 for bucket in own))
        for bucket in own:
            own_rows = [rows[index] for index, _, _ in bucket.spans]
            self._average_bucket_(bucket, cut_alike(bucket, copies), cut_alike(bucket, terms), own_rows)
            progress.advance(bucket.numel // 2, bucket.device)
        if host is not None:
            for index, bucket in enumerate(buckets):
                host.broadcast_([*bucket.pieces, *bucket.remainders], index % host.size)
        return self._sent + sum(self._allreduce.meter.costs.traffic.sent.values())

    def _average_bucket_(self, bucket: Bucket, copies: list[Tensor], terms: list[Tensor], rows: list[int]) -> None:
        x = _to_blocks(bucket.pieces)
        is_zero = x == 0
        if bucket.remainders:
            torch._foreach_add_(_pieces_of(x, bucket.pieces), bucket.remainders)
        reference = _to_blocks(copies)
        z = _to_blocks(terms)

        # 1. These are pruned weights, weights that no round has moved, and rows that the script resets.
        is_unmoved = (x == reference) & (z == 0)
        is_fixed = self._on_all(is_unmoved | is_zero)
        self._mark_equal_rows_(_pieces_of(is_fixed, bucket.pieces), _pieces_of(x, bucket.pieces), rows)
        if bucket.remainders:  # A pruning mask leaves them behind.
            x.masked_fill_(is_fixed & is_zero, 0)

        # 2. Adding 0 makes -0 equal to 0.
        self._agree_on_reference_(reference.add_(z), z)
        torch.where(is_fixed, x, reference, out=reference).add_(0)
        is_finite = math.isfinite(x.sum() + reference.sum())
        checksums = set(self._transport.gather(int(lossless.checksum(reference.view(-1))) if is_finite else None))
        if len(checksums) > 1 or None in checksums:
            self._sent += average_(self._transport, bucket.pieces, _BUCKET_BYTES, bucket.remainders or None).sent
            return

        is_due = ~is_fixed.all(1)
        negligible = (_NEGLIGIBLE * torch.linalg.vector_norm(x, dim=1)).square()
        difference = torch.sub(x, reference, out=z)
        for _ in range(_MAX_PASSES):
            if not len(due := is_due.nonzero()[:, 0]):
                break
            # 3. The codec would spend bits on the positions of zeros, which all workers know.
            before = torch.linalg.vector_norm(difference, dim=1).square()
            torch.where(is_fixed, (before / BLOCK).sqrt()[:, None], difference, out=difference)
            mean = difference[due]
            self._allreduce.average_([mean])
            reference.index_add_(0, due, mean.masked_fill_(is_fixed[due], 0))
            # 4.
            after = torch.linalg.vector_norm(torch.sub(x, reference, out=difference), dim=1).square()
            is_due = self._on_all(before > _GAIN * after + _OUTLIER * after.median() + negligible)
        bucket.write(torch.cat(_pieces_of(reference, bucket.pieces), out=x.view(-1)[: bucket.numel]))

    def _agree_on_reference_(self, reference: Tensor, z: Tensor) -> None:
        """Move each worker's estimate to the same nearby point of a grid. Each worker decides a share of the blocks."""
        bits = self._grid_bits
        modulus = 2**bits
        sizes = _largest(reference)
        spreads = self._spread * _largest(z)
        bound = spreads + self._rounding(sizes, spreads) * sizes
        exponents = (2 * bound / modulus).log2().ceil().nan_to_num().clamp(-100, 100).to(torch.int8)
        exponents = self._gather(exponents).amax(0)
        # A power of two from its bits, so that all devices compute the same.
        spacing = ((exponents.int() + 127) << 23).view(torch.float32)[:, None]
        shares = reference.div_(spacing).tensor_split(self._transport.size)

        own = shares[self._transport.rank].round_()
        shifts = torch.arange(0, 8, bits, dtype=torch.uint8, device=own.device)[:, None]
        residues = (own.int() & (modulus - 1)).to(torch.uint8).view(len(shifts), own.numel() // len(shifts))
        packed = reduce(torch.bitwise_or, residues << shifts)
        received = {peer: packed.new_empty(shares[peer].numel() // len(shifts)) for peer in self._peers}
        self._exchange(packed, received)
        for peer, message in received.items():
            residues = ((message >> shifts) & (modulus - 1)).view_as(shares[peer]).float()
            shares[peer].sub_(residues).div_(modulus).round_().mul_(modulus).add_(residues)
        reference.mul_(spacing)

    def _rounding(self, sizes: Tensor, spreads: Tensor) -> Tensor:
        """Estimate a bound on the rounding errors that xhat and z have accumulated, relative to a block's size.

        They grow with the number of rounds. A fixed bound would add more noise than a small learning rate's updates.
        """
        sample = torch.stack([sizes, spreads])[:, :: len(sizes) // _SAMPLED_BLOCKS + 1]
        sizes, spreads = self._gather(sample.contiguous().view(-1)).unflatten(1, (2, -1)).unbind(1)
        errors = (sizes.amax(0) - sizes.amin(0) - spreads.amax(0)) / sizes.amax(0)
        return (_ROUNDING_MARGIN * errors.nan_to_num().amax()).clamp(*_ROUNDING_LIMITS)

    def _mark_equal_rows_(self, flags: list[Tensor], pieces: list[Tensor], rows: list[int]) -> None:
        """Set the flags of the rows whose 32-bit checksums match. Step 2 detects a collision."""
        pairs = zip(pieces, rows, strict=True)
        matrices = [x.view(-1, row if row >= _SHORTEST_ROW and len(x) % row == 0 else len(x)) for x, row in pairs]
        own = torch.cat([_row_checksums(matrix) for matrix in matrices])
        is_equal = (self._gather(own) == own).all(0).split([len(matrix) for matrix in matrices])
        for flag, of_rows in zip(flags, is_equal, strict=True):
            flag.view(len(of_rows), -1).logical_or_(of_rows[:, None])

    def _on_all(self, mask: Tensor) -> Tensor:
        """Return where a mask is set on all workers. It costs next to nothing unless it is irregular."""
        own = zlib.compress(np.packbits(mask.cpu().numpy()).tobytes(), 1)
        self._sent += len(own) * len(self._peers)
        masks = (np.frombuffer(zlib.decompress(one), np.uint8) for one in self._transport.gather(own))
        common = np.unpackbits(reduce(np.bitwise_and, masks), count=mask.numel())
        return torch.from_numpy(common).view(torch.bool).view(mask.shape).to(mask.device)

    def _gather(self, own: Tensor) -> Tensor:
        gathered = own.repeat(self._transport.size, 1)
        self._exchange(own, {peer: gathered[peer] for peer in self._peers})
        return gathered

    def _exchange(self, own: Tensor, received: dict[int, Tensor]) -> None:
        self._allreduce.use_device(own.device)
        self._sent += sum(send_and_receive(self._transport, dict.fromkeys(received, own), received).sent.values())

    @property
    def _peers(self) -> list[int]:
        return [peer for peer in range(self._transport.size) if peer != self._transport.rank]


def _to_blocks(pieces: list[Tensor]) -> Tensor:
    """Copy the pieces into a float32 matrix. Each starts a new row, because the codec has one scale per row."""
    blocks = pieces[0].new_zeros(sum(math.ceil(len(piece) / BLOCK) for piece in pieces), BLOCK, dtype=torch.float32)
    torch._foreach_copy_(_pieces_of(blocks, pieces), pieces)
    return blocks


def _pieces_of(blocks: Tensor, like: list[Tensor]) -> list[Tensor]:
    starts = accumulate((len(piece) + -len(piece) % BLOCK for piece in like), initial=0)
    return [blocks.view(-1)[start : start + len(piece)] for start, piece in zip(starts, like, strict=False)]


def _row_checksums(matrix: Tensor) -> Tensor:
    """Return a quick int32 hash of each row. On CPUs, `lossless.checksums` would make one call per row."""
    words = matrix.view(torch.int32)
    factors = torch.arange(matrix.shape[1], dtype=torch.int32, device=matrix.device) * 0x3C6EF372 + 1
    return (words >> 16).add_(words).mul_(factors).sum(1, dtype=torch.int32)


def _largest(blocks: Tensor) -> Tensor:
    return torch.maximum(blocks.amax(1), -blocks.amin(1))
