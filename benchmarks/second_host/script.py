"""An ordinary fine-tuning script, which calls decent-opt only for `cpd`. It also reads its clock and its traffic."""

from __future__ import annotations

import json
import math
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path

import torch
import torch.distributed as dist
import transformers
from safetensors.torch import load_model, save_file
from torch import Tensor, nn

from benchmarks.cluster import sent_by_this_host
from benchmarks.methods import find
from benchmarks.schedule import rate
from benchmarks.second_host.protocol import TEST_SEQUENCES, Run


def loss_of(model: nn.Module, examples: Tensor) -> Tensor:
    """Return the mean loss of predicting each example's next tokens."""
    logits = model(examples[:, :-1]).logits
    return nn.functional.cross_entropy(logits.flatten(0, 1), examples[:, 1:].flatten())


def train(run: Run, model: transformers.PreTrainedModel, examples: Tensor, folder: Path) -> dict[str, float]:
    """Train, save a checkpoint halfway and the model at the end, and return the median times of a step."""
    rank = dist.get_rank() if run.workers > 1 else 0
    order = torch.randperm(len(examples), generator=torch.Generator().manual_seed(run.seed))
    batches = examples[order[: run.steps * run.workers * run.sequences]].unflatten(0, (run.steps, run.workers, -1))
    method = run.comparison.method(run.method)
    lr = run.lr * math.sqrt(run.workers) if method.scales_lr else run.lr
    optimizer = torch.optim.AdamW(model.parameters(), lr, fused=True)
    wrapped = model
    if run.workers > 1:
        options = "".join(f",{name}={value}" for name, value in run.settings.items())
        wrapped = find(method.hook + options).make(model, optimizer).model
    if run.method == "cpd":
        from decent_opt import decentralize

        optimizer = decentralize(wrapped, optimizer)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: rate(step, run.steps))

    def wait_for_all_hosts() -> None:
        if run.method == "cpd":
            optimizer.consensus_()
        if run.workers > 1:
            dist.barrier()

    seconds = []
    forward_seconds = []
    for step, batch in enumerate(batches[:, rank], 1):
        began = time.monotonic()
        cpu_began = time.thread_time()
        loss = loss_of(wrapped, batch)
        forward_seconds.append(time.thread_time() - cpu_began)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        seconds.append(time.monotonic() - began)
        if step == run.steps // 2:
            wait_for_all_hosts()
            if rank == 0:
                torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, folder / "checkpoint.pt")
    wait_for_all_hosts()
    if rank == 0:
        # torch's averager leaves the parameters as views of one buffer, which safetensors rejects.
        save_file({name: value.clone() for name, value in model.named_parameters()}, folder / "model.safetensors")
    wait_for_all_hosts()
    return {
        "step_seconds": round(statistics.median(seconds), 4),
        "forward_seconds": round(statistics.median(forward_seconds), 4),
    }


@torch.no_grad()
def score(run: Run, model: nn.Module, examples: Tensor) -> float:
    """Return the mean loss. Each host evaluates an equal share of the examples."""
    own = examples.chunk(run.workers)[dist.get_rank() if run.workers > 1 else 0]
    loss = torch.stack([loss_of(model, batch) for batch in own.split(8)]).mean() / run.workers
    if run.workers > 1:
        dist.all_reduce(loss)
    return round(loss.item(), 5)


def main(train: Callable[..., dict[str, float]], settings: str, launched: str, inputs: str, output: str) -> None:
    """Do the run that `settings` (JSON) describes, and write its result.

    Args:
        train: That of this script or of `trainer_script.py`.
        launched: The time of the launch, by `time.monotonic`.
        inputs: The folder with the pretrained model and the splits.
    """
    run = Run(**json.loads(settings))
    folder = Path(output).parent
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.set_flush_denormal(True)  # Adam's moments of rare tokens decay to denormal numbers, which are slow.
    if run.workers > 1:
        dist.init_process_group("gloo")
    splits = torch.load(Path(inputs, "splits.pt"))
    model = transformers.AutoModelForCausalLM.from_pretrained(inputs).train()

    medians = train(run, model, splits["train"], folder)
    row = {
        "seconds": round(time.monotonic() - float(launched), 2),
        "cpu_seconds": round(time.process_time(), 2),
        **medians,
        "parameters": model.num_parameters(),
        "bits": round(8 * sent_by_this_host() / model.num_parameters(), 2),
    }
    final = transformers.AutoModelForCausalLM.from_pretrained(inputs)
    load_model(final, folder / "model.safetensors")
    row["loss"] = score(run, final, splits["validation"] if run.kind == "tune" else splits["test"][:TEST_SEQUENCES])
    if run.workers == 1 or dist.get_rank() == 0:
        Path(folder, "partial.json").write_text(json.dumps(row), "utf-8")
        Path(folder, "partial.json").rename(output)
    if run.workers > 1:
        dist.barrier()
        dist.destroy_process_group()


if __name__ == "__main__":
    main(train, *sys.argv[1:])
