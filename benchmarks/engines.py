"""Time `cpd` through each interface, on a model with ten times as many tensors as that of `second_host`.

    python -m benchmarks.engines          measure what is not stored yet, and print the table

A new GPT-2 with 45M parameters in 760 tensors trains with AdamW on random tokens, on the two hosts and the link of
`second_host`. Each engine runs the same script on one host, while the other is busy, and under `cpd` on both. The
engines take three turns. Runs need root, iproute2, an idle machine and `make horovod`.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
import time
from collections.abc import Callable
from itertools import pairwise, product
from pathlib import Path
from statistics import median

import torch
import torch.distributed as dist
import transformers
from torch import Tensor, nn

from benchmarks import jsonl, torchrun
from benchmarks.cluster import Cluster, raise_on_termination, wait_for, why_not
from benchmarks.machine import provenance, require_comparable_times
from benchmarks.markdown import markdown
from benchmarks.second_host.protocol import CORES, JOB, MBIT, ROUND_TRIP, USUAL_LR
from benchmarks.time_to_quality.data import NO_DROPOUT
from benchmarks.time_to_quality.launch import LIMIT, VARIABLES
from decent_opt import decentralize

RESULTS = jsonl.RESULTS / "engines.jsonl"
HOSTS = 2
TURNS = 3
STEPS = 18  # `cpd` measures the link again in the next one, and then only every 200.
SKIPPED_STEPS = 4  # They allocate, and `cpd` chooses its period.

Tick = Callable[[], None]


def own_loop(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Tensor, tick: Tick) -> None:
    for batch in batches:
        model(batch, labels=batch).loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        tick()


def ddp(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Tensor, tick: Tick) -> None:
    if int(os.environ["WORLD_SIZE"]) > 1:
        dist.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
        optimizer = decentralize(model, optimizer)
    own_loop(model, optimizer, batches, tick)


def trainer(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Tensor, tick: Tick) -> None:
    class Clock(transformers.TrainerCallback):
        def on_step_end(self, *args: object, **kwargs: object) -> None:
            tick()

    examples = [{"input_ids": row, "labels": row} for row in batches.flatten(0, 1)] * HOSTS
    options = {"per_device_train_batch_size": JOB.sequences, "max_steps": STEPS, "save_strategy": "no"}
    arguments = transformers.TrainingArguments(".", use_cpu=True, disable_tqdm=True, **options)
    parts = {"train_dataset": examples, "optimizers": (optimizer, None), "callbacks": [Clock()]}
    transformers.Trainer(model, arguments, **parts).train()


def zero2(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Tensor, tick: Tick) -> None:
    import deepspeed

    from decent_opt.integrations.deepspeed import initialize

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would compile for minutes.
    config = {
        "train_micro_batch_size_per_gpu": JOB.sequences,
        "gradient_clipping": 1.0,
        "zero_optimization": {"stage": 2, "reduce_bucket_size": 10**7},
    }
    build = initialize if int(os.environ["WORLD_SIZE"]) > 1 else deepspeed.initialize
    engine, *_ = build(model=model, optimizer=optimizer, config=config)
    for batch in batches:
        engine.backward(engine(batch, labels=batch).loss)
        engine.step()
        tick()


def horovod(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Tensor, tick: Tick) -> None:
    import horovod.torch as hvd
    from horovod.runner.common.util.hosts import get_host_assignments, parse_hosts
    from horovod.runner.http.http_server import RendezvousServer

    from decent_opt.integrations import horovod as with_horovod

    # horovodrun would need ssh, so the first host serves the rendezvous.
    rank, size, address = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), os.environ["MASTER_ADDR"]
    store = dist.TCPStore(address, int(os.environ["MASTER_PORT"]), is_master=rank == 0)
    slots = get_host_assignments(parse_hosts(",".join(f"host{host}:1" for host in range(size))), size)
    if rank == 0:
        server = RendezvousServer()
        store.set("port", str(server.start()))
        server.init(slots)
    variables = {"hostname": f"host{rank}", "rank": rank, "controller": "gloo", "gloo_iface": "eth0"}
    variables |= {"gloo_rendezvous_addr": address, "gloo_rendezvous_port": store.get("port").decode()}
    places = ("size", "local_rank", "local_size", "cross_rank", "cross_size")
    variables |= {name: getattr(slots[rank], name) for name in places}
    os.environ.update({f"HOROVOD_{name.upper()}": str(value) for name, value in variables.items()})
    hvd.init()
    if size > 1:
        optimizer = with_horovod.decentralize(model, optimizer, algorithm="cpd")
    own_loop(model, optimizer, batches, tick)
    hvd.barrier()


ENGINES = {"DDP": ddp, "Trainer": trainer, "ZeRO-2": zero2, "Horovod": horovod}


def work(engine: str, folder: str) -> None:
    """Train on this host, and write the mean time of a step."""
    os.chdir(folder)
    torch.set_flush_denormal(True)
    torch.manual_seed(0)
    sizes = {"n_layer": 63, "n_embd": 240, "n_head": 4, "n_positions": JOB.context, "vocab_size": JOB.vocabulary}
    tokens = {"bos_token_id": None, "eos_token_id": None}
    config = transformers.GPT2Config(**sizes, **tokens, **NO_DROPOUT, activation_function="gelu", use_cache=False)
    model = transformers.GPT2LMHeadModel(config)
    torch.manual_seed(int(os.environ["RANK"]))
    batches = torch.randint(JOB.vocabulary, (STEPS, JOB.sequences, JOB.context))
    times: list[float] = []
    optimizer = torch.optim.AdamW(model.parameters(), USUAL_LR, fused=True)
    ENGINES[engine](model, optimizer, batches, lambda: times.append(time.monotonic()))
    seconds = [later - earlier for earlier, later in pairwise(times[SKIPPED_STEPS - 1 :])]
    Path("result.json").write_text(json.dumps({"step_seconds": round(sum(seconds) / len(seconds), 4)}), "utf-8")


def measure(engine: str, hosts: int) -> jsonl.Row:
    """Run an engine on both hosts, as two jobs of one host or as one job under `cpd`, and return the first's result."""
    launcher = [*torchrun.LAUNCHER, "--config", "cpd", "--"] if hosts > 1 and engine != "Horovod" else []
    cluster = Cluster(HOSTS, MBIT * 10**6, 1e6 * ROUND_TRIP / 2, name=f"do{os.getpid()}e")
    with cluster, tempfile.TemporaryDirectory() as folder:
        processes = []
        for host in range(HOSTS):
            Path(folder, str(host)).mkdir()
            alone = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": cluster.address(host)}
            place = {"GROUP_RANK": str(host), "LOCAL_WORLD_SIZE": "1"} if hosts > 1 else alone
            command = ["taskset", "--cpu-list", str(sorted(os.sched_getaffinity(0))[host % CORES]), *launcher]
            command += [sys.executable, "-m", "benchmarks.engines", engine, str(Path(folder, str(host)))]
            processes.append(cluster.start(host, command, **place, **VARIABLES))
        if any(wait_for(processes, LIMIT)):
            raise SystemExit(f"{engine} on {hosts} hosts failed, or took longer than {LIMIT:g} s")
        return json.loads(Path(folder, "0", "result.json").read_text("utf-8"))


def table(rows: list[jsonl.Row]) -> str:
    """Return each engine's median step on one host and under `cpd`, and the median of the turns' ratios."""
    lines = []
    for engine in ENGINES:
        alone, both = ([row["step_seconds"] for row in jsonl.select(rows, engine=engine, hosts=n)] for n in (1, HOSTS))
        ratio = median(two / one for one, two in zip(alone, both, strict=True))
        times = {"Step on one host": f"{median(alone):.2f} s", "Under `cpd`": f"{median(both):.2f} s"}
        lines.append({"Interface": engine, **times, "Ratio": f"{ratio:.2f}"})
    return markdown(lines)


def main() -> None:
    raise_on_termination()
    for turn, engine, hosts in product(range(TURNS), ENGINES, (1, HOSTS)):
        if not jsonl.has(RESULTS, cell := {"engine": engine, "hosts": hosts, "turn": turn}):
            if (reason := why_not()) is not None:
                raise SystemExit(f"engines: {reason}")
            require_comparable_times(row["cpu"] for row in jsonl.read(RESULTS))
            jsonl.append(RESULTS, cell | measure(engine, hosts) | provenance())
    print(table(jsonl.read(RESULTS)))


if __name__ == "__main__":
    work(*sys.argv[1:]) if sys.argv[1:] else main()
