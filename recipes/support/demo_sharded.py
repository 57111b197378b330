"""The demo's first part: launch `demo_script` on two local hosts, with and without `decent-opt run`."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from rich import box
from rich.table import Table

from decent_opt.communication.network_interface import LOOPBACK
from decent_opt.config import VARIABLE
from decent_opt.config.switches import Switch
from decent_opt.native import build
from decent_opt.recipes.support.progress import progress_bar
from decent_opt.recipes.support.text import Corpus, batch

HOSTS = 2
MICRO_BATCHES = 4
CONTEXT = 64
CAPTION = (
    "counted    is what Linux saw one host send. gloo's reduce-scatter sends twice a ring's bytes.\n"
    "on a ring  is the run report's count for ring collectives, as NCCL's. The later columns use it.\n"
    "step here  has no slow link to save time on, because both hosts are this machine.\n"
    "computed   is the measured step plus bytes per step / bandwidth. It ignores latency and overlap."
)

_OPTIONS = json.dumps({"host_size": 1, "micro_batches": MICRO_BATCHES})
_LAUNCHER = (sys.executable, "-m", "decent_opt.cli", "run", "--config", _OPTIONS, "--")
_METRICS = "metrics.jsonl"


@dataclass(frozen=True)
class ShardedRun:
    """The measurements of one launch. Bytes are those of the first host in all steps.

    Attributes:
        ring_bytes: The size of the messages with ring collectives, from decent-opt's report.
        counted_bytes: What the operating system has counted, or None if it does not tell.
    """

    name: str
    steps: int
    ring_bytes: int
    counted_bytes: int | None
    loss: float
    step_seconds: float


def compare(corpus: Corpus, steps: int) -> list[ShardedRun]:
    """Train on the same batches twice, and return the plain run and decent-opt's."""
    build.library()  # Otherwise the compiler's files would count as a rank's bytes.
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        _write_data(corpus, steps, folder)
        prefixes = progress_bar([(), _LAUNCHER], desc="FSDP2", unit="run", leave=False)
        (plain, _), (compressed, output) = (_launch(prefix, folder) for prefix in prefixes)
        summary = _last_summary(folder / _METRICS)
    if summary is None:
        raise SystemExit(f"{output}\ndemo: decent-opt has not reported its bytes; its output is above.")
    return [
        ShardedRun("plain FSDP2", steps, summary["plain_bytes"], **plain),
        ShardedRun("decent-opt run", steps, summary["sent_bytes"], **compressed),
    ]


def tabulate(runs: Sequence[ShardedRun], mbit: float) -> Table:
    """Build the table of losses, bytes and step times. The first run is the baseline."""
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, collapse_padding=True)
    table.add_column("run", no_wrap=True)
    headers = ("validation\nloss", "MB sent\n(counted)", "MB on\na ring", "bytes\nvs plain", "step here\n(measured)")
    for header in (*headers, f"step at {mbit:g} Mbit/s\n(computed)"):
        table.add_column(header, justify="right", no_wrap=True)
    for run in runs:
        transfer_seconds = 8 * run.ring_bytes / run.steps / (mbit * 1e6)
        table.add_row(
            run.name,
            f"{run.loss:.3f}",
            "n/a" if run.counted_bytes is None else f"{run.counted_bytes / 1e6:.1f}",
            f"{run.ring_bytes / 1e6:.1f}",
            "" if run is runs[0] else f"1/{runs[0].ring_bytes / run.ring_bytes:.1f}",
            f"{1000 * run.step_seconds:.0f} ms",
            f"{1000 * (run.step_seconds + transfer_seconds):.0f} ms",
        )
    return table


def _last_summary(metrics: Path) -> dict[str, Any] | None:
    lines = metrics.read_text("utf-8").splitlines() if metrics.exists() else []
    return next((event for event in map(json.loads, reversed(lines)) if event["event"] == "summary"), None)


def _write_data(corpus: Corpus, steps: int, folder: Path) -> None:
    train = [
        torch.stack([batch(corpus.shard(rank, HOSTS), 0, rank, step, MICRO_BATCHES, CONTEXT) for step in range(steps)])
        for rank in range(HOSTS)
    ]
    validation = corpus.validation_windows(CONTEXT, 4096, 1)
    torch.save({"train": train, "validation": validation, "vocabulary": len(corpus.tokenizer)}, folder / "data.pt")


def _launch(prefix: Sequence[str], folder: Path) -> tuple[dict[str, Any], str]:
    """Run the script under torchrun, and return its result and its output."""
    # torch's TCP stores listen on all interfaces, so torchrun and its ranks meet in files.
    stores = Path(tempfile.mkdtemp(dir=folder))
    torchrun = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={HOSTS}"]
    torchrun += ["--rdzv-backend=c10d", "--rdzv-conf=store_type=file", f"--rdzv-endpoint={stores / 'torchrun'}"]
    torchrun.append("--local-addr=127.0.0.1")  # The default is the machine's name, which a laptop may not resolve.
    command = [*prefix, *torchrun, "-m", "decent_opt.recipes.demo_script", str(folder), f"file://{stores}/ranks"]
    environment = os.environ | {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
    environment |= {"GLOO_SOCKET_IFNAME": LOOPBACK, "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
    for name in (VARIABLE, *(switch.value for switch in Switch)):
        environment.pop(name, None)
    environment[Switch.METRICS.value] = str(folder / _METRICS)
    process = subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
    try:
        _, output = process.communicate()
    except BaseException:
        process.terminate()  # `subprocess.run` would kill torchrun, and so orphan its ranks.
        process.communicate()
        raise
    if process.returncode:
        raise SystemExit(f"{output}\ndemo: the FSDP2 script has failed; its output is above.")
    return json.loads((folder / "result.json").read_text("utf-8")), output
