"""Step time and final loss of one unchanged Trainer script with ZeRO-3 and FSDP2, with and without `decent-opt run`.

    python -m benchmarks.sharded_trainer                                two hosts of two ranks, at two bandwidths
    python -m benchmarks.sharded_trainer --methods allreduce onebit --seeds 0 1 2
    python -m benchmarks.sharded_trainer --shardings fsdp2 --tokens 256 --links 1000

The script trains a small Llama in float32 on the bytes of a text. Each cell appends a row to
`benchmarks/results/sharded_trainer.jsonl`, and cells that are there are not measured again. `seconds` is the mean time
of a step, `processor` is rank 0's CPU time per step, `bytes` is what the first host sends per step, `bytes_before` is
what it has sent by the end of the first step, and `loss` is that of held-out text after the last step. The speed-up
depends on the computation per step, which `--tokens` sets. Needs root and iproute2, see cluster.py, and a machine that
does nothing else.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from pydoc_data.topics import topics

from benchmarks import jsonl
from benchmarks.cluster import Cluster, why_not
from benchmarks.speed import LINKS, ROOT, cluster_of, link_name

RESULTS = jsonl.RESULTS / "sharded_trainer.jsonl"
SCRIPT = Path(__file__).with_name("sharded_trainer_script.py")
SHARDINGS = {"zero3": "ZeRO-3", "fsdp2": "FSDP2", "hsdp": "HSDP"}
PLAIN = "plain"
BY_HOST = '{"shard_group_size": "host"}'  # The model is in float32, whose weights the default would send raw.
HOSTS = 2
RANKS_PER_HOST = 2
LAYERS = 2


def prepare(folder: Path, width: int, seed: int) -> int:
    """Write the model and the text that the script reads, and return the number of parameters."""
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(seed)
    sizes = {"hidden_size": width, "intermediate_size": 3 * width, "num_hidden_layers": LAYERS}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=256, num_attention_heads=4, use_cache=False, **sizes))
    model.save_pretrained(folder / "base")
    # Python's reference manual is English text that needs no download.
    (folder / "text.bin").write_bytes(" ".join(" ".join(topics.values()).split()).encode())
    return int(model.num_parameters())


def command_of(cluster: Cluster, host: int, cell: jsonl.Row, folder: Path) -> list[str]:
    """Return what a user would type on a host. Only the launcher in front differs between the methods."""
    # The cluster's variables describe one rank per host, and here torchrun sets them.
    clean = ["env", "--chdir", str(folder), "-u", "RANK", "-u", "LOCAL_RANK", "-u", "WORLD_SIZE"]
    launcher = (
        [] if cell["method"] == PLAIN else [sys.executable, "-m", "decent_opt.run", "--config", cell["method"], "--"]
    )
    torchrun = [sys.executable, "-m", "torch.distributed.run", f"--nnodes={HOSTS}", f"--node-rank={host}"]
    torchrun += [f"--nproc-per-node={RANKS_PER_HOST}", f"--master-addr={cluster.address(0)}"]
    script = [str(SCRIPT), *(str(cell[name]) for name in ("sharding", "steps", "tokens", "seed"))]
    return [*clean, *launcher, *torchrun, *script]


def measure(cell: jsonl.Row, limit: float) -> jsonl.Row | None:
    """Run the script on new hosts, and return its numbers, or None if it failed or took over `limit` seconds."""
    path = os.pathsep.join([str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])])
    with tempfile.TemporaryDirectory() as name, cluster_of(HOSTS, cell["mbit"]) as cluster:
        folder = Path(name)
        parameters = prepare(folder, cell["width"], cell["seed"])
        commands = [command_of(cluster, host, cell, folder) for host in range(HOSTS)]
        hosts = [cluster.start(host, commands[host], PYTHONPATH=path, HF_HUB_OFFLINE="1") for host in range(HOSTS)]
        if not succeed(hosts, limit):
            return None
        return {"parameters": parameters, **json.loads((folder / "numbers.json").read_text("utf-8"))}


def succeed(hosts: list[subprocess.Popen[bytes]], limit: float) -> bool:
    """Wait until all hosts have ended, one has failed or `limit` seconds have passed, and leave no process behind."""
    deadline = time.monotonic() + limit
    codes: list[int | None] = [None]
    try:
        while None in codes and not any(codes) and time.monotonic() < deadline:
            time.sleep(0.5)
            codes = [host.poll() for host in hosts]
    finally:
        for host in hosts:
            host.terminate()  # Killing torchrun would orphan its ranks, which run in sessions of their own.
        for host in hosts:
            host.wait()
    return all(code == 0 for code in codes)


def table(rows: Sequence[jsonl.Row]) -> list[str]:
    """Return the README's table for the rows of one seed. Each method is compared with the run without the launcher."""
    links = sorted({row["mbit"] for row in rows})
    header = ["Setup", "Final loss", "MB per step", *(f"Step, {link_name(mbit)}" for mbit in links)]
    lines = [f"| {' | '.join(header)} |", "|---" * len(header) + "|"]
    for sharding, method in dict.fromkeys((row["sharding"], row["method"]) for row in rows):
        runs = [jsonl.find(rows, {"sharding": sharding, "method": method, "mbit": mbit}) for mbit in links]
        setup = SHARDINGS[sharding] + ("" if method == PLAIN else f" with decent-opt (`{method}`)")
        cells = [setup, f"{runs[0]['loss']:.3f}", f"{runs[0]['bytes'] / 1e6:.1f}"]
        for run in runs:
            plain = jsonl.find(rows, {"sharding": sharding, "method": PLAIN, "mbit": run["mbit"]})
            cells.append(f"{run['seconds']:.2f} s ({plain['seconds'] / run['seconds']:.1f}x)")
        lines.append(f"| {' | '.join(cells)} |")
    return lines


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shardings", nargs="+", choices=SHARDINGS, default=list(SHARDINGS))
    parser.add_argument("--methods", nargs="+", default=[BY_HOST], help="values of --config")
    parser.add_argument("--links", nargs="+", type=int, choices=LINKS, default=[100, 1000], help="Mbit/s")
    parser.add_argument("--width", type=int, default=384, help="the model's hidden size")
    parser.add_argument("--tokens", type=int, default=64, help="tokens per rank and step")
    parser.add_argument("--steps", type=int, default=25)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    parser.add_argument("--limit", type=float, default=900.0, help="seconds after which a cell is given up")
    parser.add_argument("--output", type=Path, default=RESULTS, help="a new file measures all cells again")
    options = parser.parse_args()
    if options.steps < 4:
        parser.error(f"--steps must be at least 4, got {options.steps}")
    for end in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(end, lambda number, _: sys.exit(128 + number))  # An exception, so that the cluster is removed.

    shared = {"width": options.width, "tokens": options.tokens, "steps": options.steps}
    cells = [
        {"sharding": sharding, "method": method, "mbit": mbit, **shared, "seed": seed}
        for seed in options.seeds
        for sharding in options.shardings
        for mbit in options.links
        for method in (PLAIN, *options.methods)
    ]
    for cell in cells:
        if jsonl.has(options.output, cell):
            continue
        if (reason := why_not()) is not None:
            raise SystemExit(f"sharded_trainer: {reason}")
        numbers = measure(cell, options.limit)
        if numbers is None:
            raise SystemExit(f"sharded_trainer: {cell} failed, or took longer than {options.limit:g} s")
        jsonl.append(options.output, cell | numbers)
        print(json.dumps(cell | numbers), flush=True)
    rows = jsonl.read(options.output)
    for seed in options.seeds:
        print("", *table([jsonl.find(rows, cell) for cell in cells if cell["seed"] == seed]), sep="\n")


if __name__ == "__main__":
    main()
