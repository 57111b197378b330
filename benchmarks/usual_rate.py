"""Compare the loss of `cpd` with DDP's at equal tokens, when both use the learning rate of the user's script.

    python -m benchmarks.usual_rate report     # write the tables from the stored runs
    python -m benchmarks.usual_rate train      # first do the runs that are not stored yet

The workers are threads, and DDP is computed on one of them with the whole batch. With one seed, all methods start from
the same weights and see the same examples. All jobs use 10% warm-up, cosine decay, clipping at 1 and no dropout.
"""

from __future__ import annotations

import argparse
import copy
from dataclasses import asdict, dataclass, field, replace
from functools import cache
from pydoc_data.topics import topics
from typing import Any

import peft
import torch
import transformers
from torch import Tensor, nn

from benchmarks import jsonl
from benchmarks.jsonl import Row
from benchmarks.machine import provenance
from benchmarks.markdown import markdown
from benchmarks.schedule import rate
from benchmarks.time_to_quality import data
from benchmarks.time_to_quality.protocol import JOBS
from decent_opt import decentralize
from decent_opt.recipes.support.labelled import load_texts
from decent_opt.recipes.support.text import load_corpus
from decent_opt.testing import run_ranks

RESULTS = jsonl.RESULTS / "usual_rate.jsonl"
OLD_ONEBIT = "onebit 0.6.0"  # Its runs can be repeated only at the commit that is stored with them.
CONTEXT = 32
MODELS = {
    "BERT-Tiny": replace(JOBS["finetune"], context=CONTEXT, vocabulary=2048),
    "distilgpt2": replace(JOBS["finetune"], context=CONTEXT, vocabulary=2048, pretrained="distilbert/distilgpt2"),
    "new GPT": JOBS["scratch"],
}
INTRODUCTION = """# `cpd` at your learning rate: all results

`python -m benchmarks.usual_rate report` writes this page from the stored runs. See \
[the conclusions](../../docs/benchmarks.md#the-preset-of-cpd).

Each row is one run, and is compared with DDP on the same examples. Losses are those of the workers' average on \
held-out text. A sequence has 32 tokens, and the pretrained models keep 2,048 tokens of their vocabulary.

* *Factor* is the mean [factor on the learning rate](../../docs/local-steps.md#learning-rate).
* *Decrease* is the loss before training minus the loss after it.
* *Other texts* are Reuters news and Python's documentation, so a positive figure means that the model forgot more.
* With LoRA, DDP trains both factors, A and B."""


@dataclass(frozen=True)
class Run:
    """One training run.

    Attributes:
        sequences: The sequences per worker and step.
        lora: The factors that LoRA trains, "AB" or "B". If empty, all weights are trained.
        texts: The workers' texts, which are dealt out in turn.
        method: "DDP", `OLD_ONEBIT`, or the algorithm that gets `options`.
    """

    model: str = "BERT-Tiny"
    optimizer: str = "AdamW"
    lr: float = 2e-5
    workers: int = 4
    steps: int = 160
    sequences: int = 4
    lora: str = ""
    texts: str = "Bible"
    seed: int = 0
    method: str = "DDP"
    options: dict[str, Any] = field(default_factory=dict)


@cache
def prepare(name: str) -> tuple[Tensor, dict[str, tuple[Tensor, Tensor]]]:
    """Return the tokens that a model keeps, and the training and held-out windows of each text."""
    job = MODELS[name]
    tokenizer = transformers.AutoTokenizer.from_pretrained(job.pretrained) if job.pretrained else None
    bible = load_corpus(vocabulary=job.vocabulary, tokenizer=tokenizer)
    texts = {"Bible": torch.cat([bible.train, bible.validation])}
    tokens = torch.arange(job.vocabulary)
    if tokenizer is not None:
        others = {"Reuters": load_texts()[0].inputs[:2000], "Python": list(dict.fromkeys(topics.values()))}
        for text, documents in others.items():
            texts[text] = torch.tensor(tokenizer(" ".join(" ".join(documents).split()), verbose=False).input_ids[1:-1])
        # The embeddings would otherwise dominate the time. Each text has an equal say in which of them are kept.
        shares = sum(ids.bincount(minlength=len(tokenizer)) / len(ids) for ids in texts.values())
        shares[tokenizer.all_special_ids] = 1
        tokens = shares.argsort(descending=True, stable=True)[: job.vocabulary].sort().values
        new_ids = torch.full((len(tokenizer),), tokens.tolist().index(tokenizer.unk_token_id))
        new_ids[tokens] = torch.arange(len(tokens))
        texts = {text: new_ids[ids] for text, ids in texts.items()}
    splits = {}
    for text, ids in texts.items():
        windows = ids.unfold(0, CONTEXT + 1, CONTEXT + 1)
        windows = windows[torch.randperm(len(windows), generator=torch.Generator().manual_seed(0))]
        held_out = 64 if name == "distilgpt2" else 512
        splits[text] = windows[held_out:], windows[:held_out]
    return tokens, splits


def model_of(run: Run) -> nn.Module:
    """Return the model before training."""
    job, (tokens, _) = MODELS[run.model], prepare(run.model)
    if run.model == "distilgpt2":
        model = transformers.GPT2LMHeadModel.from_pretrained(job.pretrained, **data.NO_DROPOUT, use_cache=False)
        model.lm_head.weight = model.transformer.wte.weight = nn.Parameter(model.lm_head.weight.detach()[tokens])
    else:
        model = data.model_of(job, tokens, run.seed)
    if run.lora:
        is_gpt = run.model == "distilgpt2"
        layers = ["c_attn", "c_proj", "c_fc"] if is_gpt else ["query", "key", "value", "dense"]
        torch.manual_seed(run.seed)
        config = peft.LoraConfig(r=8, lora_alpha=16, target_modules=layers, fan_in_fan_out=is_gpt)
        peft.inject_adapter_in_model(config, model)
        for name, parameter in model.named_parameters():
            parameter.requires_grad = any(f"lora_{factor}" in name for factor in run.lora)
    return model


def batches_of(run: Run) -> Tensor:
    """Return the examples (steps, workers, sequences, context + 1)."""
    _, splits = prepare(run.model)
    texts = run.texts.split()
    generator = torch.Generator().manual_seed(run.seed)
    batches = []
    for worker in range(run.workers):
        windows, _ = splits[texts[worker % len(texts)]]
        batches.append(windows[torch.randint(len(windows), (run.steps, run.sequences), generator=generator)])
    return torch.stack(batches, 1)


def loss_of(run: Run, model: nn.Module, examples: Tensor) -> Tensor:
    """Return the mean loss of predicting BERT's masked tokens, or a GPT's next ones."""
    job = MODELS[run.model if run.model == "BERT-Tiny" else "new GPT"]
    return nn.functional.cross_entropy(*data.predict(job, model, examples))


@torch.no_grad()
def score(run: Run, model: nn.Module) -> dict[str, float]:
    """Return the held-out loss on each text."""
    _, splits = prepare(run.model)
    return {text: round(loss_of(run, model, held_out).item(), 5) for text, (_, held_out) in splits.items()}


def optimizers_of(run: Run, model: nn.Module) -> list[torch.optim.Optimizer]:
    """Return the script's optimizers. Muon leaves all but the hidden matrices to AdamW."""
    trained = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
    if run.optimizer == "SGD":
        return [torch.optim.SGD(trained.values(), run.lr, momentum=0.9)]
    if run.optimizer == "AdamW":
        return [torch.optim.AdamW(trained.values(), run.lr, fused=True)]
    hidden = [trained.pop(name) for name in list(trained) if ".layer." in name and trained[name].ndim == 2]
    muon = torch.optim.Muon(hidden, run.lr, adjust_lr_fn="match_rms_adamw")
    return [muon, torch.optim.AdamW(trained.values(), run.lr, fused=True)]


def train(rank: int, run: Run, start: nn.Module, batches: Tensor) -> Row:
    """Train one worker, and return the final losses of the workers' average."""
    torch.set_flush_denormal(True)
    model = copy.deepcopy(start)
    optimizers: list[Any] = optimizers_of(run, model)
    clip = nn.utils.clip_grad_norm_
    is_local = batches.shape[1] > 1
    if is_local:
        optimizers = decentralize(model, optimizers, algorithm=run.method, report=False, **run.options)
        clip = optimizers[-1].clip_grad_norm_
    schedulers = [torch.optim.lr_scheduler.LambdaLR(each, lambda step: rate(step, run.steps)) for each in optimizers]
    for examples in batches[:, rank]:
        loss_of(run, model, examples).backward()
        clip([parameter for parameter in model.parameters() if parameter.requires_grad], 1.0)
        for optimizer, scheduler in zip(optimizers, schedulers, strict=True):
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
    if not is_local:
        return {"loss": score(run, model)}
    total_factor, steps = optimizers[-1].monitor.report._measurement.step_factors
    factor = {"factor": round(total_factor / steps, 2)} if steps else {}
    with optimizers[-1].averaged():
        return {"loss": score(run, model)} | factor if rank == 0 else {}


def measure(run: Run) -> Row:
    """Do a run."""
    batches = batches_of(run)
    if run.method == "DDP":
        batches = batches.flatten(1, 2)[:, None]
    start = model_of(run)
    row = run_ranks(train, batches.shape[1], "loopback", (run, start, batches), timeout=7200)[0]
    return row | {"first_loss": score(run, start)} if run.method == "DDP" else row


def cpd(run: Run, period: int, **options: Any) -> Run:
    """Return the same job with the preset of `cpd`."""
    return replace(run, method="cpd", options={"period": period, **options})


def baseline_of(run: Run) -> Run:
    """Return DDP's run of the same job. With LoRA, it trains both factors."""
    return replace(run, method="DDP", options={}, lora=run.lora and "AB")


def comparisons() -> dict[str, list[Run]]:
    """Return the runs of each table, without their baselines."""
    usual = Run()
    jobs = [replace(usual, workers=workers) for workers in (2, 4, 8, 16)] + [Run(workers=16, seed=1)]
    jobs += [Run(steps=1000), Run(sequences=64), Run(optimizer="Muon"), Run(workers=3, texts="Bible Reuters Python")]
    unscaled = [cpd(replace(usual, workers=workers), 32, scale_steps=False) for workers in (4, 16)]

    adapters = [cpd(Run("distilgpt2", lr=2e-4, steps=64, sequences=2), 8)]
    adapters += [cpd(Run(lr=lr), 32) for lr in (2e-4, 4e-3, 1.6e-2)] + [Run(lr=4e-3, method="pd")]

    kinds = [usual, Run(lr=1e-3), Run(optimizer="SGD", lr=0.01), Run("new GPT", "SGD", 0.1, sequences=8)]
    kinds += [Run("new GPT", lr=6e-3, sequences=8, seed=seed) for seed in (0, 1)]
    every_step = [replace(kind, workers=workers) for kind in kinds for workers in (2, 8, 16)]
    complete = [cpd(Run(lr=lr, workers=16), period, topology="complete") for lr, period in ((2e-5, 32), (1e-3, 1))]
    return {
        "A usual learning rate": [cpd(job, 32) for job in jobs] + unscaled,
        "LoRA": [replace(run, lora=factors) for run in adapters for factors in ("AB", "B")],
        "A period of 1": [run for job in every_step for run in (cpd(job, 1), replace(job, method=OLD_ONEBIT))],
        "A complete graph": complete,
    }


def missing(rows: list[Row]) -> list[Run]:
    """Return the runs that are not stored. A baseline may occur several times."""
    runs = [each for table in comparisons().values() for run in table for each in (baseline_of(run), run)]
    return [run for run in runs if run.method != OLD_ONEBIT and not jsonl.select(rows, **asdict(run))]


def compared(run: Run, rows: list[Row]) -> dict[str, str]:
    """Return a table's row, which compares a run with its baseline."""
    ours, ddp = jsonl.find(rows, asdict(run)), jsonl.find(rows, asdict(baseline_of(run)))
    texts = run.texts.split()
    first, theirs, last = (mean_loss(losses, texts) for losses in (ddp["first_loss"], ddp["loss"], ours["loss"]))
    others = sorted(ours["loss"].keys() - texts)
    return {
        "Job": ", ".join(filter(None, [run.model, run.lora and f"LoRA's {run.lora}", *texts])),
        "Seed": str(run.seed),
        "Optimizer": f"{run.optimizer}, {run.lr:g}",
        "Steps x workers x sequences": f"{run.steps} x {run.workers} x {run.sequences}",
        "Method": ", ".join([run.method, *(f"{name}={value}" for name, value in run.options.items())]),
        "Factor": str(ours.get("factor", "")),
        "DDP's loss": f"{theirs:.3f}",
        "Loss vs. DDP": f"{last / theirs - 1:+.2%}",
        "Decrease / DDP's": f"{(first - last) / (first - theirs):.2f}",
        "Other texts vs. DDP": (
            f"{mean_loss(ours['loss'], others) / mean_loss(ddp['loss'], others) - 1:+.2%}" if others else ""
        ),
    }


def mean_loss(losses: dict[str, float], texts: list[str]) -> float:
    """Return the mean of the losses on these texts."""
    return sum(losses[text] for text in texts) / len(texts)


def tables(rows: list[Row]) -> str:
    """Return the page of results."""
    sections = [
        f"## {title}\n\n{markdown([compared(run, rows) for run in runs])}" for title, runs in comparisons().items()
    ]
    return "\n\n".join([INTRODUCTION, *sections]) + "\n"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("command", choices=["train", "report"])
    command = parser.parse_args().command
    torch.set_num_threads(1)
    while runs := missing(jsonl.read(RESULTS)):
        if command == "report":
            raise SystemExit(f"The command `train` must first do the missing runs, such as {runs[0]}.")
        print(runs[0], flush=True)
        jsonl.append(RESULTS, asdict(runs[0]) | measure(runs[0]) | {"commit": provenance()["commit"]})
    page = tables(jsonl.read(RESULTS))
    RESULTS.with_suffix(".md").write_text(page, "utf-8")
    print(page)


if __name__ == "__main__":
    main()
