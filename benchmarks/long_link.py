"""Measure how well one rank per host fills a link of 1 Gbit/s with a round trip of 100 ms.

    python -m benchmarks.long_link                        in a minute
    python -m benchmarks.long_link --congestion reno      which, like CUBIC, starts slowly after each pause

Both hosts send at once, with the kernel's default buffers. The script needs root, iproute2 and an idle machine.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable
from functools import partial

import torch
import torch.distributed as dist

from benchmarks.cluster import Cluster, raise_on_termination, shell, wait_for, why_not
from decent_opt import Decentralized
from decent_opt.communication import Transport, connect
from decent_opt.communication.transport import send_and_receive

RATE = 10**9
ROUND_TRIP = 0.1
MEGABYTES = 200  # about a round of cpd with 1.7B parameters
WIDTH = 128  # of the layers to average: small, so that neither their bytes nor the CPU count
PAUSE = 3.0  # seconds, after which slow start begins from scratch
LIMIT = 200.0


def exchange_round(transport: Transport, outgoing: torch.Tensor, incoming: torch.Tensor) -> None:
    """Post a message per bucket, and then wait for all."""
    peer = 1 - transport.rank
    pairs = zip(outgoing.chunk(MEGABYTES), incoming.chunk(MEGABYTES), strict=True)
    for pending in [transport.post({peer: sent}, {peer: received}, round=0) for sent, received in pairs]:
        pending.wait()


def trained(layers: int, bucket_mb: float | None = None) -> Decentralized:
    """Return the optimizer of an MLP after a few steps of cpd."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(layers)))
    optimizer = Decentralized(
        torch.optim.Adam(model.parameters()), algorithm="cpd", period="auto", bucket_mb=bucket_mb, report=False
    )
    torch.manual_seed(dist.get_rank())
    for _ in range(4):
        for parameter in model.parameters():
            parameter.grad = torch.randn_like(parameter)
        optimizer.step()
    return optimizer


def timed(transport: Transport, call: Callable[[], object]) -> float:
    """Return the seconds of a call on the slower rank."""
    time.sleep(PAUSE)
    transport.gather(None)
    began = time.perf_counter()
    call()
    return max(transport.gather(time.perf_counter() - began))


def show(line: str) -> None:
    if dist.get_rank() == 0:
        print(line, flush=True)


def run_rank() -> None:
    dist.init_process_group("gloo")
    dist.barrier()
    began = time.perf_counter()
    transport = connect()
    show(f"connecting: {time.perf_counter() - began:.2f} s")
    peer = 1 - transport.rank
    outgoing = torch.zeros(MEGABYTES * 10**6, dtype=torch.uint8)
    incoming = outgoing.clone()
    transfers = {
        "a round": partial(exchange_round, transport, outgoing, incoming),
        "the next round": partial(exchange_round, transport, outgoing, incoming),
        "one message": partial(send_and_receive, transport, {peer: outgoing}, {peer: incoming}),
    }
    for name, call in transfers.items():
        show(f"{name}: {8 * MEGABYTES / timed(transport, call):.0f} Mbit/s")
    for layers in (2, 32):
        optimizer = trained(layers)
        with optimizer.rounds.compressed_averages():
            show(f"a compressed average of {layers} layers: {timed(transport, optimizer.consensus_):.2f} s")
        optimizer.close()
    for layers in (2, 32):
        optimizer = trained(layers, bucket_mb=0.1)
        show(f"an exact average of {layers} layers: {timed(transport, optimizer.consensus_):.2f} s")
        optimizer.close()
    transport.close()
    dist.destroy_process_group()


def main() -> None:
    if sys.argv[1:] == ["rank"]:
        run_rank()
        return
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--congestion", help="TCP's congestion control, by default this machine's")
    asked = parser.parse_args()
    if (reason := why_not()) is not None:
        raise SystemExit(f"long_link: {reason}")
    raise_on_termination()
    with Cluster(2, RATE, 1e6 * ROUND_TRIP / 2, name="long") as cluster:
        if asked.congestion:
            setting = f"net.ipv4.tcp_congestion_control={asked.congestion}"
            for host in range(2):
                shell(f"ip netns exec {cluster.namespace(host)} sysctl -w {setting}")
        command = [sys.executable, "-m", "benchmarks.long_link", "rank"]
        hosts = [cluster.start(host, command, GROUP_RANK=str(host)) for host in range(2)]
        if any(wait_for(hosts, LIMIT)):
            raise SystemExit(f"long_link: the run failed, or took longer than {LIMIT:g} s")


if __name__ == "__main__":
    main()
