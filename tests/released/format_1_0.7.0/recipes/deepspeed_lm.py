"""Train a small language model with DeepSpeed.

    deepspeed --num_gpus 4 --module decent_opt.recipes.deepspeed_lm --algorithm allreduce --output runs/ds
    torchrun --nproc-per-node 4 -m decent_opt.recipes.deepspeed_lm --algorithm allreduce --output runs/ds

Each rank trains on its own shard of the text. The average of the replicas is evaluated and saved in the Hugging Face
format. Your own script needs only `initialize` and a `decent_opt` block in its DeepSpeed config.
"""

import json
import math
import os
import sys
import time
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import deepspeed
import torch
import torch.distributed as dist
from deepspeed.accelerator import get_accelerator
from torch import Tensor
from transformers import AutoModelForCausalLM, AutoTokenizer

from decent_opt.communication import ring_all_reduce_bytes
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError
from decent_opt.integrations.deepspeed import init_distributed, initialize
from decent_opt.recipes.api import (
    ALGORITHMS,
    Corpus,
    Run,
    describe,
    flag,
    leave_together,
    load_corpus,
    new_model,
    one_first,
    parse,
    pretrained,
    report,
)
from decent_opt.recipes.api import text_batch as batch


@dataclass(frozen=True)
class Settings:
    """The settings that are not in the DeepSpeed config, with one field per command line flag."""

    config: str = flag(str(Path(__file__).parent / "configs/deepspeed.json"), "DeepSpeed config, a JSON file")
    method: str = flag(
        "gossip", "gossip: use the decent_opt block; all-reduce: plain DeepSpeed", choices=["gossip", "all-reduce"]
    )
    steps: int = flag(240, "optimizer steps")
    model: str = flag("", "folder or Hub name of a pretrained model; default: a small new GPT-2")
    layers: int = flag(2, "layers of the new GPT-2, with 4 heads")
    width: int = flag(96, "hidden size of a new model")
    context: int = flag(64, "sequence length in tokens")
    data: tuple[str, ...] = flag((), "files, patterns or NAME:SPLIT on the Hub; default: King James Bible", nargs="+")
    eval_every: int = flag(20, "steps between evaluations on a small sample")
    eval_tokens: int = flag(65536, "tokens in the final evaluation; earlier ones use 1/16 of them")
    output: str = flag("", "output folder for the model, tokenizer, plot and metrics")
    algorithm: str | None = flag(None, "overrides the decent_opt block's method", type=str.lower, choices=ALGORITHMS)


def train(settings: Settings, corpus: Corpus) -> Run:
    """Train the model. All ranks must call this, after `init_distributed`."""
    ds = read_config(settings.config)
    if settings.algorithm and settings.method == "all-reduce":
        raise ConfigError(f"--algorithm must be omitted with --method all-reduce, got {settings.algorithm}.")
    if settings.algorithm:
        options = DecentConfig.options_in(ds.get("decent_opt") or {})  # the block may be a method's name
        ds["decent_opt"] = {**options, "algorithm": settings.algorithm}
    if settings.method == "all-reduce":
        ds = {name: value for name, value in ds.items() if name not in ("decent_opt", "decent_opt_blocks")}
    torch.manual_seed(0)
    if settings.model:
        model: Any = pretrained(AutoModelForCausalLM, settings.model, dtype=torch.float32)
    else:
        model = new_model("gpt2", settings.layers, settings.width, 4, settings.context, corpus.tokenizer)
    torch.manual_seed(dist.get_rank())  # dropout differs between workers
    numel = sum(p.numel() for p in model.parameters())  # count now, because ZeRO-3 partitions them
    schedule = partial(torch.optim.lr_scheduler.LambdaLR, lr_lambda=partial(rate, settings.steps))
    engine, *_ = initialize(model=model, model_parameters=model.parameters(), lr_scheduler=schedule, config=ds)
    decent: Any = getattr(engine, "decent", None)
    can_average = hasattr(engine, "consensus_")  # with block-sparse gradients, replicas stay identical
    averaged = engine.averaged if can_average else nullcontext
    rank, ranks = dist.get_rank(), dist.get_world_size()
    together = engine.dp_world_size if can_average and engine.mpu else 1  # ranks per shard group
    name = Path(settings.config).stem if decent else "all-reduce"
    if can_average:
        name = describe(getattr(decent, "rounds", decent).config)  # The all-reduce has no rounds.
    run = Run(f"DeepSpeed ZeRO {engine.zero_optimization_stage()}", name, ranks // together, settings.steps, numel)
    run.gradient_bytes = engine.communication_data_type.itemsize
    # Bytes of a ring all-reduce of the gradients. ZeRO-3 may send more, for an extra all-gather of the parameters.
    all_reduce = ring_all_reduce_bytes(numel * run.gradient_bytes, run.workers)
    sample = corpus.validation_windows(settings.context, settings.eval_tokens // 16, ranks)

    def sent(step: int) -> int:
        return decent.monitor.bytes_sent * together if decent else step * all_reduce

    def note(step: int) -> None:
        with averaged():
            run.curve.append((step, evaluate(engine, sample), sent(step)))

    shard, size = corpus.shard(rank, ranks), engine.train_micro_batch_size_per_gpu()
    accumulated = engine.gradient_accumulation_steps()
    for micro in range(settings.steps * accumulated):
        if micro % (settings.eval_every * accumulated) == 0:
            note(engine.global_steps)
        began = time.perf_counter()
        ids = batch(shard, 0, rank, micro, size, settings.context).to(engine.device)
        engine.backward(engine(input_ids=ids, labels=ids, use_cache=False).loss)
        engine.step()
        run.seconds += time.perf_counter() - began
    note(settings.steps)
    if can_average:
        run.distance = engine.consensus_distance()
        engine.consensus_()  # all workers now hold the same model, and no message is in flight
    run.bytes_sent = run.bytes_after_warmup = sent(settings.steps)
    if decent:
        run.rounds = sum(record.kind != "gradient" for record in decent.monitor.records)
        run.warmup_steps = getattr(decent, "warmup_steps", 0)
        early = [record for record in decent.monitor.records if record.step <= run.warmup_steps]
        run.bytes_after_warmup -= together * sum(sum(record.bytes_sent.values()) for record in early)
    run.loss = evaluate(engine, corpus.validation_windows(settings.context, settings.eval_tokens, ranks))
    parameters, sharded = list(engine.module.parameters()), engine.zero_optimization_stage() == 3
    with deepspeed.zero.GatheredParameters(parameters, enabled=sharded):
        if settings.output and rank == 0:
            engine.module.save_pretrained(settings.output)
            corpus.tokenizer.save_pretrained(settings.output)
    return run


def read_config(file: str) -> dict[str, Any]:
    """Read a DeepSpeed config.

    Raises:
        ConfigError: If the file is missing or is not valid JSON.
    """
    try:
        ds: dict[str, Any] = json.loads(Path(file).read_text("utf-8"))
    except (OSError, ValueError) as error:
        raise ConfigError(f"--config must be a DeepSpeed config in JSON, got {file!r} ({error})") from None
    return ds


def rate(steps: int, step: int) -> float:
    """Return the factor on the config's learning rate: a linear warm-up over 20% of the steps, then cosine decay."""
    rise = max(1, steps // 5)
    return (step + 1) / rise if step < rise else 0.5 * (1 + math.cos(math.pi * (step - rise) / max(1, steps - rise)))


@torch.no_grad()
def evaluate(engine: Any, windows: Tensor) -> float:
    """Return the mean loss over the sequences. All ranks must call this with the same model."""
    rank, ranks = dist.get_rank(), dist.get_world_size()
    calls = math.ceil(len(windows) / (32 * ranks))  # equal on all ranks: ZeRO-3's forward pass is collective
    engine.eval()
    total = torch.zeros((), dtype=torch.float64, device=engine.device)
    for ids in windows[rank::ranks].to(engine.device).tensor_split(calls):
        total += engine(input_ids=ids, labels=ids, use_cache=False).loss * len(ids)
    engine.train()
    dist.all_reduce(total)
    return float(total) / len(windows)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the recipe from a command line; see `--help`."""
    # DeepSpeed's launcher adds this flag, which duplicates the LOCAL_RANK environment variable.
    given = [a for a in (sys.argv[1:] if arguments is None else arguments) if not a.startswith("--local_rank=")]
    settings = parse(Settings, "deepspeed_lm", "Train a small language model with DeepSpeed.", given)
    if "LOCAL_RANK" not in os.environ:
        raise SystemExit(
            "deepspeed_lm: Launch this recipe with `deepspeed --num_gpus N` or `torchrun --nproc-per-node N`."
        )
    get_accelerator().set_device(int(os.environ["LOCAL_RANK"]))
    if "OMP_NUM_THREADS" not in os.environ:  # torchrun sets it; otherwise each worker would use all cores
        torch.set_num_threads(1)
    try:
        with leave_together():
            init_distributed()
            with one_first():  # one worker per host trains the tokenizer
                tokenizer = pretrained(AutoTokenizer, settings.model) if settings.model else None
                corpus = load_corpus(settings.data, tokenizer=tokenizer)
            run = train(settings, corpus)
            if dist.get_rank() == 0:
                report([run], settings.output)
    except ConfigError as error:
        raise SystemExit(f"deepspeed_lm: {error}") from error


if __name__ == "__main__":
    main()
