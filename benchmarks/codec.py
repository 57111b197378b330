"""Measure the CPU time of encoding, decoding and mixing in one round, in multiples of one model copy (`y.copy_(x)`).

    python benchmarks/codec.py [--rounds 15]

The worker has two neighbors on a ring, and 5M float32 parameters in ten layers. The transport's own time is excluded.
The column `all` counts all threads of the process, and `training thread` only the one that calls `optimizer.step()`.

A second table shows the time that the quantized all-reduce takes to encode and decode a message for the same tensors.
"""

from __future__ import annotations

import argparse
import math
import os
import statistics
import time
import timeit
from collections.abc import Callable, Iterator, Mapping

import torch
from rich.console import Console
from rich.table import Table
from torch import Tensor

from decent_opt.communication import LoopbackTransport, Traffic
from decent_opt.communication.message_thread import MessageThread
from decent_opt.compression import hadamard, make_compressor
from decent_opt.compression.tiles import Matrix, tiles_of
from decent_opt.local_steps.cpd.bucket import Mixable, cut
from decent_opt.local_steps.cpd.gossip import CompressedGossip
from decent_opt.local_steps.pd.gossip import PeriodicGossip
from decent_opt.native.build import SWITCH, library
from decent_opt.topology import make_topology

SHAPES = [(707, 707), (707,)] * 10
BUCKET_BYTES = 25_000_000  # the default
WORKERS = 4

Clock = Callable[[], float]


class Echo(LoopbackTransport):
    """A transport whose neighbors send this worker's messages back. It records its own CPU time in `spent`."""

    def __init__(self) -> None:
        super().__init__()
        self.spent, self.message_thread = 0.0, MessageThread()

    def post(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], round: int) -> Echo:  # type: ignore[override]
        began = time.thread_time()
        for peer, buffer in receives.items():
            buffer.copy_(sends[peer])
            buffer[:40].view(torch.int64)[3] = peer  # the sender in the header
        self.spent += time.thread_time() - began
        return self

    def wait(self) -> Traffic:
        return Traffic()


def signs(x: list[Tensor], transport: Echo) -> Callable[[int], None]:
    """Return a function that runs one round of CPD-SGDM with sign compression and `order="paper"`."""
    gossip = CompressedGossip(transport, make_topology("ring", WORKERS))
    state = [Mixable(p, p + 0.01 * torch.randn_like(p), torch.zeros_like(p), make_compressor("sign")) for p in x]
    parts = cut(state, BUCKET_BYTES)

    def run(round: int) -> None:
        gossip.receive()
        gossip.send(parts, round, gamma=0.4)
        gossip.receive_in_thread()
        transport.message_thread(int).result()  # wait for the message thread, whose time belongs to this round

    return run


def parameters(x: list[Tensor], transport: Echo) -> Callable[[int], None]:
    """Return a function that runs one round of PD-SGDM."""
    gossip = PeriodicGossip(transport, make_topology("ring", WORKERS), BUCKET_BYTES)

    def run(round: int) -> None:
        gossip.start(x, round)
        gossip.finish()  # returns after the message thread has checked all messages

    return run


def copies_of_the_model(
    make: Callable[[list[Tensor], Echo], Callable[[int], None]], rounds: int, clock: Clock
) -> float:
    """Return the median time of a round divided by that of a model copy. The two are timed alternately."""
    x, transport = [torch.randn(shape) for shape in SHAPES], Echo()
    flat = torch.cat([p.view(-1) for p in x])
    target, run = torch.empty_like(flat), make(x, transport)
    copies, ours = [], []
    for round in range(1, rounds + 4):
        began = clock()
        target.copy_(flat)
        between, transport.spent = clock(), 0.0
        run(round)
        ours.append(clock() - between - transport.spent)
        copies.append(between - began)
    return statistics.median(ours[3:]) / statistics.median(copies[3:])


def quantized_copies(bits: int, rounds: int) -> tuple[float, float]:
    """Return the median times to encode and to decode a message, over the median time of a copy, timed in turn."""
    tiles = []
    numel = 0
    for shape in SHAPES:
        matrix = Matrix(numel, math.prod(shape[:-1]), shape[-1])
        tiles += tiles_of(matrix)
        numel += matrix.numel
    layout = hadamard.MessageLayout(tiles, bits, torch.float32)
    gradient = torch.randn(numel)
    target = torch.empty_like(gradient)
    message = torch.empty(layout.nbytes, dtype=torch.uint8)
    actions = [
        lambda: target.copy_(gradient),
        lambda: hadamard.encode(gradient, layout, message, sender=0),
        lambda: hadamard.decode_mean(message[None], layout, target),
    ]
    times = [
        [timeit.timeit(action, number=1, timer=time.process_time) for action in actions] for _ in range(rounds + 3)
    ]
    copy, encode, decode = map(statistics.median, zip(*times[3:], strict=True))
    return encode / copy, decode / copy


def implementations() -> Iterator[str]:
    """Turn the C kernels on, if they compile, and then off. Yield the name of the code that runs."""
    for switch, code in (("1", "compiled"), ("0", "torch")):
        os.environ[SWITCH] = switch
        library.cache_clear()
        if switch == "0" or library() is not None:
            yield code


def main() -> None:
    """Run the measurements and print both tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=15, help="timed rounds per measurement")
    rounds = parser.parse_args().rounds
    torch.set_num_threads(1)
    torch.manual_seed(0)
    table = Table("what is sent", "code", "all", "training thread", title="copies of the model a round")
    for make in (signs, parameters):
        for code in implementations():
            numbers = [copies_of_the_model(make, rounds, clock) for clock in (time.process_time, time.thread_time)]
            table.add_row(make.__name__, code, *(f"{number:.1f}" for number in numbers))
    Console().print(table)
    table = Table("bits", "code", "encode", "decode", "both", title="quantized all-reduce, in copies of the tensor")
    for code in implementations():
        for bits in hadamard.BITS:
            encode, decode = quantized_copies(bits, rounds)
            table.add_row(str(bits), code, *(f"{number:.1f}" for number in (encode, decode, encode + decode)))
    Console().print(table)


if __name__ == "__main__":
    main()
