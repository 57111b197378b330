"""Train a small language model with Horovod.

    horovodrun -np 2 --gloo -H localhost:2 python -m decent_opt.recipes.horovod_lm --algorithm allreduce

Each worker trains on its own shard of the text. The average of the replicas is evaluated and saved. Your own Horovod
script needs only the lines of `make_optimizer` for its method.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from transformers import AutoModelForCausalLM, AutoTokenizer

from decent_opt import Decentralized
from decent_opt.communication import ring_all_reduce_bytes
from decent_opt.errors import ConfigError
from decent_opt.integrations.horovod import SharedCompression, decentralize, gather_compressed, hvd, quantize_gradients
from decent_opt.recipes.api import (
    Corpus,
    Run,
    flag,
    load_corpus,
    method_flag,
    method_of,
    new_model,
    options_of,
    parse,
    period_flag,
    pretrained,
    report,
)
from decent_opt.recipes.api import name_of as method_name
from decent_opt.recipes.api import text_batch as batch

GRADIENT_METHODS = {
    "none": "Horovod's own all-reduce",
    "quantized": "the same as allreduce",
    "blocks": "all-reduce of a fraction of each gradient",
    "sign": "all-gather of the gradients' signs, with error feedback",
}


@dataclass(frozen=True)
class Settings:
    """The settings of a run, with one field per command line flag."""

    method: str | None = method_flag(None, **GRADIENT_METHODS)
    period: int | None = period_flag()
    share: float = flag(0.125, "blocks: fraction of each gradient that is sent")
    steps: int = flag(120, "optimizer steps")
    lr: float = flag(0.05, "learning rate, after a linear warm-up over 20%% of the steps")
    batch: int = flag(8, "sequences per worker and step")
    context: int = flag(64, "sequence length in tokens")
    model: str = flag("", "folder or Hub name of a pretrained model; default: a small new GPT-2")
    data: tuple[str, ...] = flag((), "files, patterns or NAME:SPLIT on the Hub; default: King James Bible", nargs="+")
    eval_every: int = flag(40, "steps between evaluations; 0: only at the end")
    output: str = flag("", "output folder for the model, tokenizer, plot and metrics")
    bits: int = flag(4, "allreduce: bits per gradient element, 2, 3 or 4")


def train(settings: Settings, corpus: Corpus) -> Run:
    """Train the model. All ranks must call this."""
    torch.manual_seed(0)
    if settings.model:
        model: Any = pretrained(AutoModelForCausalLM, settings.model, dtype=torch.float32)
    else:
        model = new_model("gpt2", 2, 96, 4, settings.context, corpus.tokenizer)
    torch.manual_seed(hvd.rank())  # dropout differs between workers
    model.train()
    optimizer, bytes_sent = make_optimizer(settings, model)
    rise = max(1, settings.steps // 5)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1.0, (step + 1) / rise))
    shard = corpus.shard(hvd.rank(), hvd.size())
    validation = corpus.validation_windows(settings.context, 16384, hvd.size())
    parameters = sum(p.numel() for p in model.parameters())
    run = Run("Horovod", name_of(settings, optimizer), hvd.size(), settings.steps, parameters)
    for step in range(1, settings.steps + 1):
        if settings.eval_every and (step - 1) % settings.eval_every == 0:
            with optimizer.averaged() if isinstance(optimizer, Decentralized) else nullcontext():
                run.curve.append((step - 1, evaluate(model, validation), bytes_sent(step - 1)))
        began = time.perf_counter()
        ids = batch(shard, 0, hvd.rank(), step, settings.batch, settings.context)
        optimizer.zero_grad()
        model(input_ids=ids, labels=ids, use_cache=False).loss.backward()
        optimizer.step()
        schedule.step()
        run.seconds += time.perf_counter() - began
    run.bytes_sent = run.bytes_after_warmup = bytes_sent(settings.steps)
    if isinstance(optimizer, Decentralized):
        run.rounds = sum(record.kind != "gradient" for record in optimizer.monitor.records)
        run.distance = optimizer.consensus_distance()
        optimizer.consensus_()  # from here on all workers hold the same model
    run.loss = evaluate(model, validation)
    run.curve.append((settings.steps, run.loss, run.bytes_sent))
    if settings.output and hvd.rank() == 0:
        model.save_pretrained(settings.output)
        corpus.tokenizer.save_pretrained(settings.output)
    return run


def make_optimizer(settings: Settings, model: nn.Module) -> tuple[torch.optim.Optimizer, Callable[[int], int]]:
    """Return the optimizer to step, and a function from the steps taken so far to the bytes this worker has sent."""
    optimizer = torch.optim.SGD(model.parameters(), lr=settings.lr, momentum=0.9)
    method = method_of(settings)
    if method in ("auto", "sparse", "onebit", "pd", "cpd"):
        wrapped = decentralize(model, optimizer, **options_of(settings))
        return wrapped, lambda _: wrapped.monitor.bytes_sent

    named = list(model.named_parameters())
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    if method == "blocks":
        # Unsent coordinates arrive 1 / share steps late, and momentum amplifies that delay: with 0.9 the run diverges
        # at this learning rate. Without momentum, five times the learning rate works well.
        optimizer = torch.optim.SGD(model.parameters(), lr=5 * settings.lr)
        share = f"random-blocks:share={settings.share},unbiased=yes"
        blocks = SharedCompression(named, share, error_feedback=True)
        optimizer = hvd.DistributedOptimizer(optimizer, named, compression=blocks)
        return optimizer, lambda _: ring_all_reduce_bytes(blocks.bytes_sent, hvd.size())
    optimizer = hvd.DistributedOptimizer(optimizer, named)
    if method in ("allreduce", "quantized"):
        quantized = quantize_gradients(optimizer, settings.bits)
        return optimizer, lambda _: quantized.monitor.bytes_sent
    if method == "sign":
        signs = gather_compressed(optimizer, "sign")
        return optimizer, lambda _: signs.bytes_sent * (hvd.size() - 1)
    nbytes = sum(p.nbytes for _, p in named)
    return optimizer, lambda steps: steps * ring_all_reduce_bytes(nbytes, hvd.size())


@torch.no_grad()
def evaluate(model: Any, windows: Tensor) -> float:
    """Return the mean loss over the sequences. All ranks must call this with the same model."""
    total = torch.zeros(2, dtype=torch.float64)
    for ids in windows[hvd.rank() :: hvd.size()].split(32):
        loss = model(input_ids=ids, labels=ids, use_cache=False).loss
        total += torch.tensor([float(loss) * len(ids), len(ids)], dtype=torch.float64)
    total = hvd.allreduce(total, name="evaluate", op=hvd.Sum)
    return float(total[0] / total[1])


def name_of(settings: Settings, optimizer: Any = None) -> str:
    """Name the run's method for the table and the plot."""
    names = {
        "none": "Horovod all-reduce",
        "allreduce": f"{settings.bits}-bit all-reduce",
        "quantized": f"{settings.bits}-bit all-reduce",
        "blocks": f"blocks {settings.share:g}",
        "sign": "signs, all-gather",
    }
    return names.get(method_of(settings)) or method_name(settings, optimizer)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the recipe from a command line; see `--help`."""
    settings = parse(Settings, "horovod_lm", "Train a small language model with Horovod.", arguments)
    hvd.init()
    torch.set_num_threads(1)
    try:
        first = hvd.local_rank() == 0  # one worker per host trains the tokenizer while the others wait
        if not first:
            hvd.barrier()
        try:
            tokenizer = pretrained(AutoTokenizer, settings.model) if settings.model else None
            corpus = load_corpus(settings.data, tokenizer=tokenizer)
        finally:
            if first:
                hvd.barrier()
        run = train(settings, corpus)
        if hvd.rank() == 0:
            report([run], settings.output)
    except ConfigError as error:
        raise SystemExit(f"horovod_lm: {error}") from error
    finally:
        hvd.shutdown()


if __name__ == "__main__":
    main()
