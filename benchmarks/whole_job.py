"""What each phase of a Trainer job costs: bits per parameter, and seconds of waiting on a long link.

    python -m benchmarks.whole_job [JOB ...]    measure what is missing and print the table; needs root and iproute2
    python -m benchmarks.whole_job --long-link [JOB ...]

Two emulated hosts have one rank each, and the same bf16 Llama of 4.7M parameters on their own disks. The figures come
from the network device of the host that sends more, and include headers. FSDP2 runs on the emulated GPU of the tests.

    start     from loading the model to the end of the first step
    step      the mean of the next eight steps, which include one round of `cpd`
    save      one checkpoint
    resume    in new processes, from loading the model to the end of the first step
    export    `save_model`, with a full state dict

The plain jobs share their output folder, because most of them cannot resume otherwise. File access is not counted.

With `--long-link`, hosts have eight ranks, the link has 1 Gbit/s and a round trip of 100 ms, and jobs use `recovery`.
The figure is the time in which decent-opt connects groups and gathers control messages. Each call counts with the time
of the rank that waited least, because 16 ranks on a few cores arrive at very different times.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from benchmarks import jsonl, torchrun
from benchmarks.cluster import Cluster, sent_by_this_host, why_not
from benchmarks.markdown import markdown
from benchmarks.speed import ROOT
from decent_opt.communication import DistributedTransport

RESULTS = jsonl.RESULTS / "whole_job.jsonl"
HOSTS = 2
VOCABULARY = 1024
SAVED_STEP = 9
PHASES = ("start", "step", "save", "resume", "export")
LONG_LINK_RANKS = 8  # per host
LONG_LINK_ROUND_TRIP = 0.1
LONG_LINK_RESULTS = jsonl.RESULTS / "whole_job_long_link.jsonl"
LONG_LINK_JOBS = ("cpd", "zero3", "fsdp2-sharded")
COUNTS = "counts.jsonl"  # in each host's folder


@dataclass(frozen=True)
class Job:
    """A row of the table. It uses DDP unless it has a ZeRO stage or FSDP2's type of state dict."""

    title: str
    method: str = "allreduce"
    period: int | None = None
    has_lora: bool = False
    zero_stage: int = 0
    state_dict_type: str | None = None


JOBS = {
    "lora": Job("DDP with LoRA", has_lora=True),
    "cpd": Job("DDP, `cpd`", method="cpd", period=8),
    "zero2": Job("ZeRO-2", zero_stage=2),
    "zero3": Job("ZeRO-3", zero_stage=3),
    "fsdp2-sharded": Job("FSDP2, sharded state dict", state_dict_type="SHARDED_STATE_DICT"),
    "fsdp2-full": Job("FSDP2, full state dict", state_dict_type="FULL_STATE_DICT"),
}


class Counter:
    """Writes down what this host sends in each phase, and how long this rank waits in each of our control calls."""

    def __init__(self) -> None:
        self._sent = sent_by_this_host()
        self._calls: list[tuple[str, str, float]] = []  # the kind, a name that is equal on its ranks, and the seconds
        self._numbers: dict[str, int] = defaultdict(int)
        DistributedTransport.__init__ = self._timed("groups", DistributedTransport.__init__)
        DistributedTransport.gather = self._timed("gathers", DistributedTransport.gather)

    def end_phase(self, phase: str) -> None:
        if torch.cuda.is_available():
            torch.cuda.synchronize()
        dist.barrier()
        sent = sent_by_this_host()
        jsonl.append(Path(COUNTS), {"phase": phase, "bytes": sent - self._sent, "calls": self._calls})
        self._sent = sent
        self._calls = []

    def _timed(self, kind: str, method: Callable[..., Any]) -> Callable[..., Any]:
        def timed(transport: DistributedTransport, *args: Any, **kwargs: Any) -> Any:
            earlier = len(self._calls)
            began = time.perf_counter()
            result = method(transport, *args, **kwargs)
            self._numbers[transport.session] += 1
            name = f"{transport.session} {self._numbers[transport.session]}"
            self._calls[earlier:] = [(kind, name, time.perf_counter() - began)]  # Connecting includes a gather.
            return result

        return timed


def engine_arguments(job: Job) -> dict[str, Any]:
    """Return the training arguments that select the job's engine and device."""
    if job.state_dict_type is not None:
        config = {"version": 2, "cpu_ram_efficient_loading": True, "state_dict_type": job.state_dict_type}
        return {"fsdp": True, "fsdp_config": config}
    arguments: dict[str, Any] = {"use_cpu": True, "ddp_backend": "gloo"}
    if job.zero_stage:
        import deepspeed

        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would compile for minutes.
        arguments["deepspeed"] = {
            "train_micro_batch_size_per_gpu": "auto",
            "bf16": {"enabled": True},
            "zero_optimization": {
                "stage": job.zero_stage,
                "reduce_bucket_size": 10**6,
                "stage3_param_persistence_threshold": 0,
                "stage3_gather_16bit_weights_on_model_save": True,
            },
        }
    return arguments


def run_rank(job: Job, is_plain: bool, resumes: bool) -> None:
    """Train until the checkpoint, or resume from it for one step and export the model."""
    from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments

    counter = Counter()
    phase_ending_at = {1: "start", SAVED_STEP: "step", SAVED_STEP + 1: "resume"}

    class Phases(TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            if state.global_step in phase_ending_at:
                counter.end_phase(phase_ending_at[state.global_step])

        def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            counter.end_phase("save")

    arguments = TrainingArguments(  # before the model, because they decide how it is loaded
        output_dir="../output" if is_plain else "output",
        save_on_each_node=not is_plain,
        save_strategy="no" if resumes else "steps",
        save_steps=SAVED_STEP,
        max_steps=SAVED_STEP + resumes,
        per_device_train_batch_size=2,
        learning_rate=1e-5,
        lr_scheduler_type="constant",
        bf16=True,
        dataloader_pin_memory=False,
        disable_tqdm=True,
        report_to=[],
        **engine_arguments(job),
    )
    model: Any = AutoModelForCausalLM.from_pretrained("model", dtype=torch.bfloat16)
    if job.has_lora:
        from peft import LoraConfig, get_peft_model

        model = get_peft_model(model, LoraConfig(r=2, target_modules="all-linear"))
    torch.manual_seed(0)
    ranks = arguments.world_size
    data: Any = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(VOCABULARY, (32 * ranks, 8))]
    trainer = Trainer(model, arguments, train_dataset=data, callbacks=[Phases()])
    trainer.train(resume_from_checkpoint=resumes)
    if resumes:
        counter.end_phase("end")
        if job.state_dict_type is not None:
            trainer.accelerator.state.fsdp_plugin.set_state_dict_type("FULL_STATE_DICT")
            model.bfloat16()  # as the recipes do
        trainer.save_model()
        counter.end_phase("export")
    dist.destroy_process_group()


def write_model(disks: list[Path]) -> int:
    """Put the same model on each disk, and return its number of parameters."""
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=VOCABULARY, hidden_size=512, intermediate_size=512, num_hidden_layers=2, num_attention_heads=4
    )
    model = LlamaForCausalLM(config).bfloat16()
    for disk in disks:
        model.save_pretrained(disk / "model")
    return model.num_parameters()


def run_job(name: str, config: str, cluster: Cluster, ranks: int) -> tuple[list[jsonl.Row], int]:
    """Run a job with `ranks` ranks per host and resume it. Return all ranks' counts, and the number of parameters."""
    prefix = ["env", "HF_HUB_OFFLINE=1"]
    if JOBS[name].state_dict_type is not None:
        devices = ",".join(map(str, range(ranks)))
        prefix += [f"CUDA_VISIBLE_DEVICES={devices}", f"PYTHONPATH={ROOT / 'tests' / 'emulator'}{os.pathsep}{ROOT}"]
    if config != "plain":
        prefix += [*torchrun.LAUNCHER, "--config", config, "--"]
    with tempfile.TemporaryDirectory() as folder, cluster:
        disks = [Path(folder, f"host{host}") for host in range(HOSTS)]
        parameters = write_model(disks)
        for launch in ("start", "resume"):
            arguments = [f"--nproc-per-node={ranks}", "-m", "benchmarks.whole_job", name, config, launch]
            hosts = [torchrun.start(cluster, host, disk, prefix, arguments) for host, disk in enumerate(disks)]
            if not torchrun.succeed(hosts, limit=1800):
                raise SystemExit(f"whole_job: {name} with {config} has failed; its output is above")
        return [row for disk in disks for row in jsonl.read(disk / COUNTS)], parameters


def _config(name: str, method: str, **options: object) -> str:
    """Return the launcher's `--config` for a job, or "plain"."""
    period = {} if JOBS[name].period is None else {"period": JOBS[name].period}
    return method if method == "plain" else json.dumps({"algorithm": method, **period, **options})


def measure(name: str, method: str) -> dict[str, float]:
    """Return the bits per parameter of each phase."""
    counts, parameters = run_job(name, _config(name, method), Cluster(HOSTS, name=f"do{os.getpid()}w"), ranks=1)
    sent = {phase: max(row["bytes"] for row in counts if row["phase"] == phase) for phase in PHASES}
    sent["step"] /= SAVED_STEP - 1
    return {phase: round(8 * nbytes / parameters, 3) for phase, nbytes in sent.items()}


def measure_waiting(name: str, method: str, ranks: int = LONG_LINK_RANKS) -> dict[str, dict[str, float]]:
    """Return the seconds of waiting in each phase on the long link, and the numbers of new groups and of gathers."""
    cluster = Cluster(HOSTS, rate=10**9, delay=1e6 * LONG_LINK_ROUND_TRIP / 2, name=f"do{os.getpid()}w")
    counts, _ = run_job(name, _config(name, method, recovery=True), cluster, ranks)
    least: dict[str, float] = {}
    for _, call, seconds in (call for row in counts for call in row["calls"]):
        least[call] = min(seconds, least.get(call, seconds))
    result = {}
    for phase in ("start", "save", "resume"):
        by_rank = [row["calls"] for row in counts if row["phase"] == phase]
        seconds = max(sum(least[call] for _, call, _ in calls) for calls in by_rank)
        kinds = [kind for kind, _, _ in by_rank[0]]
        result[phase] = {"seconds": round(seconds, 1), **{kind: kinds.count(kind) for kind in ("groups", "gathers")}}
    return result


def waiting_table(rows: list[jsonl.Row], names: list[str]) -> str:
    """Return the table of these jobs on the long link."""
    lines = []
    for name in names:
        row = jsonl.find(rows, {"job": name})
        cells = {
            phase.capitalize(): "{seconds:.1f} s ({groups}, {gathers})".format(**row[phase])
            for phase in ("start", "save", "resume")
        }
        lines.append({"Job: waiting (new groups, gathers)": JOBS[name].title, **cells})
    return markdown(lines)


def table(rows: list[jsonl.Row], names: list[str]) -> str:
    """Return the table of these jobs, with the plain figure and ours in each cell."""
    lines = []
    for name in names:
        plain = jsonl.find(rows, {"job": name, "method": "plain"})
        ours = jsonl.find(rows, {"job": name, "method": JOBS[name].method})
        cells = {phase.capitalize(): f"{plain[phase]:.2f} / {ours[phase]:.2f}" for phase in PHASES}
        lines.append({"Job (plain / decent-opt)": JOBS[name].title, **cells})
    return markdown(lines)


def completed(results: Path, cells: list[tuple[str, str]], run: Callable[[str, str], jsonl.Row]) -> list[jsonl.Row]:
    """Measure those pairs of a job and a method that the file lacks, and return all of its rows."""
    for name, method in cells:
        cell = {"job": name, "method": method}
        if jsonl.has(results, cell):
            continue
        if (reason := why_not()) is not None:
            raise SystemExit(f"whole_job: {reason}")
        jsonl.append(results, {**cell, **run(name, method)})
    return jsonl.read(results)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("jobs", nargs="*", metavar="JOB", help=f"any of {', '.join(JOBS)}")
    parser.add_argument("--long-link", action="store_true", help="measure the waiting of 2 x 8 ranks at 100 ms")
    parser.add_argument("--results", type=Path, help="the file to read and to append to")
    given = parser.parse_args()
    if unknown := [name for name in given.jobs if name not in JOBS]:
        parser.error(f"JOB must be one of {', '.join(JOBS)}, got {unknown[0]}")
    if given.long_link:
        names = given.jobs or list(LONG_LINK_JOBS)
        cells = [(name, JOBS[name].method) for name in names]
        print(waiting_table(completed(given.results or LONG_LINK_RESULTS, cells, measure_waiting), names))
    else:
        names = given.jobs or list(JOBS)
        cells = [(name, method) for name in names for method in ("plain", JOBS[name].method)]
        print(table(completed(given.results or RESULTS, cells, measure), names))


if __name__ == "__main__":
    if dist.is_torchelastic_launched():
        run_rank(JOBS[sys.argv[1]], is_plain=sys.argv[2] == "plain", resumes=sys.argv[3] == "resume")
    else:
        main()
