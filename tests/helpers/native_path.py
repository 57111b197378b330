"""Take NCCL's path through the collectives inside a host on CPUs too, with gloo's native collectives."""

from contextlib import ExitStack, contextmanager
from unittest import mock

from decent_opt.allreduce.sharded.host import Host
from decent_opt.communication import DistributedTransport


@contextmanager
def native_path():
    """Yield a list that gets the kind, size and dtype of each reduction. NCCL's rounding depends on these."""
    reductions = []

    def recording(plain):
        def reduce(transport, data, *target):
            tensors = [data] if target else [own for own, _ in data]
            reductions.append((plain.__name__, *((tensor.numel(), tensor.dtype) for tensor in tensors)))
            plain(transport, data, *target)

        return mock.patch.object(DistributedTransport, plain.__name__, reduce)

    with ExitStack() as stack:
        stack.enter_context(mock.patch.object(Host, "nccl", lambda host, device: host._transport))
        stack.enter_context(recording(DistributedTransport.reduce_scatter_coalesced_))
        stack.enter_context(recording(DistributedTransport.reduce_))
        yield reductions


def natively(rank, function, *arguments):
    """Return `function(rank, *arguments)` on that path, which it must take."""
    with native_path() as reductions:
        result = function(rank, *arguments)
    assert reductions
    return result
