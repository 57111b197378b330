"""Training runs with Accelerate and the Trainer on emulated hosts."""

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from transformers import TrainerCallback

from decent_opt import PDSGDM, ConfigError, Disagreement, checkpoint
from decent_opt.local_steps import hosts
from decent_opt.recipes.support.trainer_report import run_of_trainer
from decent_opt.testing import RankPool
from tests.helpers.reports import fresh_reports
from tests.helpers.training import flat
from tests.integrations.hugging_face.environment import launched, net, on_hosts
from tests.integrations.hugging_face.small_trainer import Texts, arguments, gpt2

CLIP = 0.05
AUTO = {"host_size": "auto"}
Result = dict[str, Any]


def on(rank: int, names: str, train: Callable[..., Result], options: dict[str, Any]) -> Result:
    hosts._suggest.cache_clear()
    with launched(), on_hosts(names), mock.patch.object(hosts.logger, "warning") as warning:
        try:
            result = train(rank, **options)
        except (ConfigError, Disagreement) as error:
            return {"error": str(error)}
    return {**result, "messages": [call.args[0] % call.args[1:] for call in warning.call_args_list]}


def run(ranks: RankPool, names: str, train: Callable[..., Result], **options: Any) -> list[Result]:
    return ranks.run(on, len(names), (names, train, options))


def same(first: list[Result], second: list[Result], key: str = "model") -> bool:
    return all(torch.equal(a[key], b[key]) for a, b in zip(first, second, strict=True))


def named(config: Any) -> Any:
    """Return the options of a new run, by default those of `onebit` without its default hosts."""
    default = {"algorithm": "cpd-paper", "period": 1, "topology": "auto", "gamma": 0.8, "scale_steps": True}
    return config if "algorithm" in (config or {}) else {**default, **(config or {})}


def loss_of(model: nn.Module, rank: int, step: int, micro: int) -> Tensor:
    """Rank 1 overflows in its step 2."""
    batch = torch.randn(5, 6, generator=torch.Generator().manual_seed(1000 * rank + 2 * step + micro))
    return model(batch).square().mean() * (torch.inf if (rank, step) == (1, 2) else 1)


def accelerated(
    rank: int, steps: int = 8, config: Any = None, save: Path | None = None, load: Path | None = None, does: str = ""
) -> Result:
    """Train with Accelerate, optionally saving a checkpoint after 4 steps or resuming from it."""
    from accelerate import Accelerator

    from decent_opt.integrations.accelerate import averaged, decentralized, prepare

    accelerator, network, tracker = Accelerator(gradient_accumulation_steps=2), net(), mock.Mock()
    accelerator.scaler, accelerator.trackers = torch.amp.GradScaler("cpu", init_scale=256.0), [tracker]
    if does == "unused":
        network.spare = nn.Parameter(torch.ones(3))
    if does == "buffers":
        network.insert(1, nn.BatchNorm1d(16))
    if does == "expert":
        DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(network, ["0.bias"])
    network[0].requires_grad_(does != "unfreezes")
    config = config[rank] if isinstance(config, list) else config
    kind = {"LBFGS": torch.optim.LBFGS, "ours": partial(PDSGDM, config=config)}.get(does, torch.optim.AdamW)
    options = None if does == "ours" else config if load else named(config)
    model, optimizer = prepare(accelerator, network, kind(network.parameters(), lr=0.01), config=options)
    inner = decentralized(optimizer)
    copy.deepcopy(model)
    if load and does == "own checkpoint":
        accelerator.scaler.load_state_dict(checkpoint.load(load, model=model, optimizer=inner))
    elif load:
        accelerator.load_state(load)
    with inner.join() if does == "joins" else nullcontext():
        for step in range(4 if load else 0, steps - rank * (does == "joins")):
            if step == 5:
                network.requires_grad_(True)
            if (does, rank, step) == ("changes", 3, 6):
                network[0].bias.data.add_(1e-3)
            for micro in range(2):
                with accelerator.accumulate(model):
                    if (does, rank, step, micro) != ("skips", 3, 6, 1):
                        accelerator.backward(loss_of(network if does == "bypasses" else model, rank, step, micro))
                    if accelerator.sync_gradients:
                        accelerator.scaler.unscale_(inner)  # which Accelerate does for fp16 on a GPU only
                        accelerator.clip_grad_norm_(model.parameters(), CLIP)
                    optimizer.step()
                    optimizer.zero_grad()
            if save and step == 3 and does == "own checkpoint":
                checkpoint.save(save, model=model, optimizer=inner, extra=accelerator.scaler.state_dict())
            elif save and step == 3:
                accelerator.save_state(save)
    result = {"model": flat(model), "workers": inner.rounds.transport.size, "scale": accelerator.scaler.get_scale()}
    result["logged"] = tracker.log.call_args and tracker.log.call_args.args[0]
    with averaged(optimizer):
        result["average"] = torch.cat([flat(model), *(buffer.flatten() for buffer in model.buffers())])
    inner.close()
    return result


class ChangesLast(TrainerCallback):
    def on_train_end(self, args: Any, state: Any, control: Any, model: Any, **kwargs: Any) -> None:
        if state.is_world_process_zero:
            model.transformer.ln_f.bias.data.zero_()


def trainer_on(folder: Path, config: Any = None, **options: Any) -> Any:
    from decent_opt.integrations.transformers import DecentTrainer

    options |= {"max_steps": 8, "gradient_accumulation_steps": 2, "max_grad_norm": CLIP, "logging_steps": 8}
    return DecentTrainer(
        model=gpt2(),
        args=arguments(folder, lr_scheduler_type="constant", eval_strategy="steps", eval_steps=4, **options),
        train_dataset=Texts(128),
        eval_dataset=Texts(8),
        optimizer_cls_and_kwargs=(torch.optim.AdamW, {"lr": 0.01}),
        decent_opt=config,
    )


@fresh_reports()  # Otherwise an earlier test's report may count the averages.
def trained(rank: int, config: Any = None, save: Path | None = None, load: Path | None = None) -> Result:
    trainer = trainer_on(save or load, config if load else named(config), save_strategy="steps", save_steps=4)
    trainer.add_callback(ChangesLast())
    trainer.train(load and str(load / "checkpoint-4"))
    result = {"model": flat(trainer.model), "sent": trainer.decent.metrics.values()["decent/bytes_sent"]}
    result["averages"] = trainer.decent.metrics.report._measurement.average_bytes
    report = run_of_trainer(trainer, "")
    return {**result, "workers": report.workers, "reported": report.bytes_sent}
