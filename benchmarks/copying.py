"""How much of a link a replacement host gets when it fetches a checkpoint, compared with plain TCP streams.

    python -m benchmarks.copying    measure what is missing and print the table; needs root and iproute2

Two emulated hosts share a link of 1 Gbit/s. The second fetches one file from the first. Its time runs until the file is
on its disk, and includes the ranks' votes. In the same run, each rank then sends an equal share of as many bytes from
memory over a new TCP connection.
"""

from __future__ import annotations

import os
import socket
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch.distributed as dist

from benchmarks import jsonl, torchrun
from benchmarks.cluster import Cluster, why_not
from benchmarks.markdown import markdown
from decent_opt.checkpoint.disks import fetch_files
from decent_opt.communication import control

RESULTS = jsonl.RESULTS / "copying.jsonl"
CELLS = [(8, 100), (8, 20), (1, 100)]  # ranks per host, and milliseconds of a round trip
BLOCK = 2**20
BYTES_PER_RANK = 256 * BLOCK
MIN_BYTES = 1024 * BLOCK


def send_over_tcp(nbytes: int, server: socket.socket, port: int) -> None:
    """Send bytes from a rank of the first host, which has the server, to its counterpart."""
    buffer = bytearray(BLOCK)
    if os.environ["GROUP_RANK"] == "0":
        with server.accept()[0] as connection:
            for _ in range(nbytes // BLOCK):
                connection.sendall(buffer)
    else:
        with socket.create_connection((os.environ["MASTER_ADDR"], port)) as connection:
            while connection.recv_into(buffer):
                pass


def seconds_of(work: Callable[[], None]) -> float:
    """Return the seconds of the slowest rank."""
    control().gather(None)
    began = time.perf_counter()
    work()
    return max(control().gather(time.perf_counter() - began))


def run_rank(result: Path, nbytes: int) -> None:
    dist.init_process_group("gloo")
    ranks = dist.get_world_size() // 2
    with socket.create_server(("", 0)) as server:
        port = control().gather(server.getsockname()[1])[dist.get_rank() % ranks]
        copy = seconds_of(partial(fetch_files, Path("checkpoint"), ["model"], control()))
        streams = seconds_of(partial(send_over_tcp, nbytes // ranks, server, port))
    if dist.get_rank() == 0:
        jsonl.append(result, {"copy": round(8e-6 * nbytes / copy), "streams": round(8e-6 * nbytes / streams)})
    control().gather(None)
    dist.destroy_process_group()


def measure(ranks: int, milliseconds: int) -> jsonl.Row:
    """Return the Mbit/s of the copy and of the streams."""
    nbytes = max(MIN_BYTES, ranks * BYTES_PER_RANK)
    cluster = Cluster(2, rate=10**9, delay=500 * milliseconds, name=f"do{os.getpid()}f")
    with tempfile.TemporaryDirectory() as folder, cluster:
        disks = [Path(folder, f"host{host}") for host in range(2)]
        for disk in disks:
            (disk / "checkpoint").mkdir(parents=True)
        with (disks[0] / "checkpoint" / "model").open("wb") as stream:
            stream.writelines([os.urandom(BLOCK)] * (nbytes // BLOCK))
        result = Path(folder, "result.jsonl")
        arguments = [f"--nproc-per-node={ranks}", "-m", "benchmarks.copying", str(result), str(nbytes)]
        hosts = [torchrun.start(cluster, host, disk, [], arguments) for host, disk in enumerate(disks)]
        if not torchrun.succeed(hosts, limit=900):
            raise SystemExit("copying: the job has failed; its output is above")
        return {"bytes": nbytes, **jsonl.read(result)[0]}


def table(rows: list[jsonl.Row]) -> str:
    """Return the table of the stored rows."""
    lines = [
        {
            "Ranks per host": str(row["ranks"]),
            "Round trip": f"{row['milliseconds']} ms",
            "Copy": f"{row['copy']} Mbit/s",
            "One TCP stream per rank": f"{row['streams']} Mbit/s",
        }
        for row in rows
    ]
    return markdown(lines)


def main() -> None:
    for ranks, milliseconds in CELLS:
        cell = {"ranks": ranks, "milliseconds": milliseconds}
        if jsonl.has(RESULTS, cell):
            continue
        if (reason := why_not()) is not None:
            raise SystemExit(f"copying: {reason}")
        jsonl.append(RESULTS, cell | measure(ranks, milliseconds))
    print(table(jsonl.read(RESULTS)))


if __name__ == "__main__":
    if dist.is_torchelastic_launched():
        run_rank(Path(sys.argv[1]), int(sys.argv[2]))
    else:
        main()
