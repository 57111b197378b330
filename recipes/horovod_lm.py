"""Train a small language model with Horovod: its own all-reduce, compressed gradients, or gossip of parameters.

    horovodrun -np 2 --gloo -H localhost:2 python -m decent_opt.recipes.horovod_lm --method quantized

--method none      gradients averaged by Horovod, as ever
         quantized the quantized all-reduce, with --bits per gradient element
         blocks    a share of the gradient's blocks, the same ones on all workers, by all-reduce
         sign      signs of gradients with error feedback, by all-gather
         pd, cpd   local steps; every p-th step parameters are mixed with neighbours, or signs of differences

Each worker trains on its own shard of the text. What is evaluated is the workers' average. Copy this file and change
it: an existing program needs what is in `make_optimizer` only.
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
from decent_opt.recipes.flags import flag, parse
from decent_opt.recipes.models import new_model, pretrained
from decent_opt.recipes.report import Run, report
from decent_opt.recipes.text import Corpus, batch, load_corpus

METHODS = ("none", "quantized", "blocks", "sign", "pd", "cpd")


@dataclass(frozen=True)
class Settings:
    """One field per command line flag. Period and graph are those of causal_lm, where the figures are."""

    method: str = flag(
        "pd",
        "none: Horovod's all-reduce; quantized: the quantized all-reduce; blocks, sign: other gradient compression; "
        "pd: gossip of parameters; cpd: of compressed ones",
        choices=METHODS,
    )
    period: int = flag(8, "pd, cpd: local steps between two rounds")
    share: float = flag(0.125, "blocks: share of a gradient that is sent")
    steps: int = flag(120, "optimizer steps")
    lr: float = flag(0.05, "learning rate, after a rise over a fifth of the steps")
    batch: int = flag(8, "windows of text per worker and step")
    context: int = flag(64, "tokens in a window")
    model: str = flag("", "train this one instead of a small new GPT-2: a local folder or a hub name")
    data: tuple[str, ...] = flag((), "files, patterns or NAME:SPLIT of the hub; default: King James Bible", nargs="+")
    eval_every: int = flag(40, "steps between evaluations; 0: only at the end")
    output: str = flag("", "folder for model, tokenizer, picture and numbers")
    bits: int = flag(4, "quantized: bits per gradient element, 2, 3 or 4")


def train(settings: Settings, corpus: Corpus) -> Run:
    """Train on all processes of Horovod; collective."""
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
    run = Run("Horovod", name_of(settings), hvd.size(), settings.steps, parameters)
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
    """The optimizer to step, and what tells the bytes that this worker has sent in so many steps, all until now."""
    optimizer = torch.optim.SGD(model.parameters(), lr=settings.lr, momentum=0.9)
    if settings.method in ("pd", "cpd"):
        options = {"algorithm": "cpd", "order": "fresh"} if settings.method == "cpd" else {}
        gossip = decentralize(model, optimizer, period=settings.period, topology="ring", **options)
        return gossip, lambda _: gossip.monitor.bytes_sent

    named = list(model.named_parameters())
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    if settings.method == "blocks":
        # What is held back comes 1 / share steps late, and momentum would carry it on from there: with 0.9 the run
        # diverges at this rate. Without it five times the rate is good.
        optimizer = torch.optim.SGD(model.parameters(), lr=5 * settings.lr)
        share = f"random-blocks:share={settings.share},unbiased=yes"
        blocks = SharedCompression(named, share, error_feedback=True)
        optimizer = hvd.DistributedOptimizer(optimizer, named, compression=blocks)
        return optimizer, lambda _: ring_all_reduce_bytes(blocks.bytes_sent, hvd.size())
    optimizer = hvd.DistributedOptimizer(optimizer, named)
    if settings.method == "quantized":
        quantized = quantize_gradients(optimizer, settings.bits)
        return optimizer, lambda _: quantized.monitor.bytes_sent
    if settings.method == "sign":
        signs = gather_compressed(optimizer, "sign")
        return optimizer, lambda _: signs.bytes_sent * (hvd.size() - 1)
    nbytes = sum(p.nbytes for _, p in named)
    return optimizer, lambda steps: steps * ring_all_reduce_bytes(nbytes, hvd.size())


@torch.no_grad()
def evaluate(model: Any, windows: Tensor) -> float:
    """Mean loss over windows of text, which the workers share out; collective."""
    total = torch.zeros(2, dtype=torch.float64)
    for ids in windows[hvd.rank() :: hvd.size()].split(32):
        loss = model(input_ids=ids, labels=ids, use_cache=False).loss
        total += torch.tensor([float(loss) * len(ids), len(ids)], dtype=torch.float64)
    total = hvd.allreduce(total, name="evaluate", op=hvd.Sum)
    return float(total[0] / total[1])


def name_of(settings: Settings) -> str:
    """The run's name in table and picture."""
    names = {
        "none": "Horovod all-reduce",
        "quantized": f"{settings.bits}-bit all-reduce",
        "blocks": f"blocks {settings.share:g}",
        "sign": "signs, all-gather",
    }
    return names.get(settings.method, f"{settings.method.upper()}, ring, p={settings.period}")


def main(arguments: Sequence[str] | None = None) -> None:
    """Command line; see `--help`."""
    settings = parse(Settings, "horovod_lm", "Train a small language model with Horovod.", arguments)
    hvd.init()
    torch.set_num_threads(1)
    try:
        first = hvd.local_rank() == 0  # of its machine; it trains the tokenizer for the others, which wait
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
