"""Make the collectives of gradients behave as on a link with a given round trip."""

from contextlib import contextmanager
from unittest import mock

from decent_opt.allreduce.sharded import reduce_scatter
from decent_opt.communication import transfer_sizes
from decent_opt.exchange import allreduce as quantized


@contextmanager
def link(round_trip, max_bytes=transfer_sizes.MAX_TRANSFER_BYTES):
    with (
        mock.patch.object(quantized, "measure_round_trip", return_value=round_trip),
        mock.patch.object(reduce_scatter, "measure_round_trip", return_value=round_trip),
        mock.patch.object(transfer_sizes, "MAX_TRANSFER_BYTES", max_bytes),
    ):
        yield
