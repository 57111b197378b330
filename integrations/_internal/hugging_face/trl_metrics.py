"""Exchange TRL's metrics in the background, instead of in 4 to 15 blocking all-gathers per micro-batch.

1. TRL's loss function runs on a view of the trainer, whose gathers record their inputs and return placeholders.
   Overrides, callbacks and `compute_loss_func` see the trainer itself, so their gathers are unchanged.
2. Each rank posts the recorded inputs in one message, and does not wait.
3. Reading TRL's attributes, on any one rank, waits for the messages and applies TRL's formulas, which are copied here.

The first micro-batch of training and of evaluation gathers as usual. Unless the formulas reproduce its metrics, and its
loss uses no gathered tensor, all later ones do too.
"""

from __future__ import annotations

import sys
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial, wraps
from typing import Any

import torch
from torch import Tensor

from decent_opt._patching import patch, replaced
from decent_opt.communication import control

_MAX_PENDING = 64  # micro-batches whose messages may be unread
_RECORDS = ("_metrics", "_total_train_tokens")  # TRL's attributes
_EXCHANGE = "_decent_metrics_exchange"  # the trainer's attribute inside the context
_PENDING = "_decent_pending_metrics"  # its attribute for the unread messages, which outlast an exception
_Take = Callable[[], Tensor]  # returns the result of the next gather
_Formulas = Callable[[_Take, bool, bool], Iterator[tuple[str, float]]]


@contextmanager
def metrics_in_background(trainer: Any) -> Iterator[None]:
    """Defer the metrics of TRL's SFTTrainer, DPOTrainer or RewardTrainer inside the context."""
    known = [kind for kind in type(trainer).__mro__ if _path(kind) in _LOSSES]
    if not known or _EXCHANGE in vars(trainer) or trainer.args.world_size == 1:
        yield
        return
    _patch_trainer(known[-1])  # The launcher's subclass has the same name.
    with replaced(trainer, **{_EXCHANGE: _Exchange(trainer)}):
        yield
    _settle(trainer)


def _sft(take: _Take, is_training: bool, has_aux_loss: bool) -> Iterator[tuple[str, float]]:
    tokens = take().sum()
    yield "entropy", _ratio(take().sum(), tokens)
    yield "mean_token_accuracy", _ratio(take().sum(), tokens)
    yield "num_tokens", take().sum().item() if is_training else 0
    if has_aux_loss:
        yield "aux_loss", take().mean().item()


def _dpo(take: _Take, is_training: bool, has_aux_loss: bool) -> Iterator[tuple[str, float]]:
    if has_aux_loss:
        yield "aux_loss", take().mean().item()
    yield "entropy", _ratio(take().sum(), take().sum())
    yield "num_tokens", take().sum().item() if is_training else 0
    for name in ("logits/chosen", "logits/rejected"):
        yield name, _ratio(take().sum().item(), take().sum().item())
    yield "mean_token_accuracy", _ratio(take().sum(), take().sum())
    for name in ("chosen", "rejected", "accuracies", "margins"):
        yield f"rewards/{name}", take().mean().item()
    for name in ("chosen", "rejected"):
        yield f"logps/{name}", take().mean().item()


def _reward(take: _Take, is_training: bool, has_aux_loss: bool) -> Iterator[tuple[str, float]]:
    yield "num_tokens", take().sum().item() if is_training else 0
    rewards = take()
    yield "min_reward", rewards.min().item()
    yield "mean_reward", rewards.mean().item()
    yield "max_reward", rewards.max().item()
    yield "accuracy", take().mean().item()
    yield "margin", take().mean().item()


def _ratio(total: Tensor | float, count: Tensor | float) -> float:
    return float(total / count) if count > 0 else 0.0


_LOSSES: dict[str, tuple[str, _Formulas]] = {
    "trl.trainer.sft_trainer.SFTTrainer": ("compute_loss", _sft),
    "trl.trainer.dpo_trainer.DPOTrainer": ("_compute_loss", _dpo),
    "trl.trainer.reward_trainer.RewardTrainer": ("compute_loss", _reward),
}


class _Exchange:
    """The choice between blocking and deferred gathers in one call of `train` or `evaluate`."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._may_defer: dict[tuple[str, bool], bool] = {}

    def compute_loss(self, compute: Callable[[Any], Any], formulas: _Formulas) -> Any:
        """Return what TRL's loss function computes from a view of the trainer. Collective."""
        case = ("train" if self._trainer.model.training else "eval", getattr(self._trainer, "aux_loss_enabled", False))
        record = partial(_record, formulas, *case)
        if case not in self._may_defer:
            result, is_reproduced = self._verify(compute, record)
            self._may_defer[case] = all(control().gather(is_reproduced))  # Hosts may have other versions of TRL.
            return result
        return self._defer(compute, record) if self._may_defer[case] else compute(self._trainer)

    def _verify(self, compute: Callable[[Any], Any], record: Callable[..., None]) -> tuple[Any, bool]:
        trainer = self._trainer
        results: list[Tensor] = []
        copies = {
            mode: defaultdict(list, {name: list(values) for name, values in metrics.items()})
            for mode, metrics in trainer._metrics.items()
        }
        expected = vars(trainer) | {"_metrics": copies}

        def gather(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            results.append(result := method(*args, **kwargs))
            return result.as_subclass(_Gathered) if isinstance(result, Tensor) else result

        gathers = {
            name: partial(gather, getattr(trainer.accelerator, name)) for name in ("gather", "gather_for_metrics")
        }
        result = compute(_View(trainer, accelerator=_View(trainer.accelerator, **gathers)))
        loss = result[0] if isinstance(result, tuple) else result
        with suppress(Exception):  # Another version of TRL may gather anything.
            record(expected, results)
            is_same = all(repr(expected[name]) == repr(vars(trainer)[name]) for name in _RECORDS)  # also with NaN
            return result, is_same and not results and not isinstance(loss, _Gathered)
        return result, False

    def _defer(self, compute: Callable[[Any], Any], record: Callable[..., None]) -> Any:
        trainer = self._trainer
        transport = control()
        inputs: list[Tensor] = []
        outputs: list[Tensor] = []

        def gather(tensor: Tensor) -> Tensor:
            inputs.append(torch.atleast_1d(tensor.detach()))
            first, *others = inputs[-1].shape
            outputs.append(torch.full((transport.size * first, *others), torch.nan, device="cpu"))
            return outputs[-1]

        def gather_for_metrics(tensor: Tensor) -> Tensor:  # It drops rows at the end of the data.
            outputs[-1] = type(trainer.accelerator).gather_for_metrics(accelerator, tensor)
            return outputs[-1]

        accelerator = _View(trainer.accelerator, gather=gather, gather_for_metrics=gather_for_metrics)
        unused: dict[str, Any] = {"train": defaultdict(list), "eval": defaultdict(list)}
        result = compute(_View(trainer, accelerator=accelerator, _metrics=unused, _total_train_tokens=0))

        own = torch.cat([tensor.flatten().double() for tensor in inputs]).cpu()
        rows = own.repeat(transport.size, 1)
        peers = [peer for peer in range(transport.size) if peer != transport.rank]
        messages = transport.post(dict.fromkeys(peers, own), {peer: rows[peer] for peer in peers}, -1)

        def finish() -> None:
            with replaced(transport, carries="TRL's metrics"):
                messages.wait()
            parts = zip(rows.split([tensor.numel() for tensor in inputs], dim=1), inputs, outputs, strict=True)
            results = [part.reshape(-1, *like.shape[1:]).to(like.dtype)[: len(kept)] for part, like, kept in parts]
            record(vars(trainer), results)

        vars(trainer).setdefault(_PENDING, deque()).append(finish)
        _settle(trainer, keep=_MAX_PENDING)
        return result


def _settle(trainer: Any, keep: int = 0) -> dict[str, Any]:
    """Record the metrics of all but the last `keep` micro-batches, and return the trainer's attributes."""
    while len(vars(trainer).get(_PENDING, ())) > keep:
        vars(trainer)[_PENDING].popleft()()
    return vars(trainer)


class _Gathered(Tensor):
    """The type that marks every tensor which was computed from the result of a gather."""


def _record(
    formulas: _Formulas, mode: str, has_aux_loss: bool, attributes: dict[str, Any], results: list[Tensor]
) -> None:
    """Consume the results of one micro-batch's gathers, and add its metrics to a trainer's attributes as TRL does."""
    metrics = attributes["_metrics"][mode]
    for name, value in formulas(partial(results.pop, 0), mode == "train", has_aux_loss):
        if name == "num_tokens":
            attributes["_total_train_tokens"] += value // attributes.get("_tp_size", 1)
            metrics[name] = [attributes["_total_train_tokens"]]
        else:
            metrics[name].append(value)


class _View:
    """An object that has some attributes of its own, and reads and writes all others on the target."""

    _target: Any

    def __init__(self, target: Any, **own: Any) -> None:
        vars(self).update(own, _target=target)

    @property  # type: ignore[misc]
    def __class__(self) -> type:  # for `super()`
        return type(self._target)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._target, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in vars(self):
            vars(self)[name] = value
        else:
            setattr(self._target, name, value)


def _patch_trainer(kind: type) -> None:
    name, formulas = _LOSSES[_path(kind)]
    original = vars(kind).get(name)
    # Skip our own patch, and another package's, whose gathers could serve anything.
    if original is None or getattr(original, "__globals__", None) is not vars(sys.modules[kind.__module__]):
        return

    @wraps(original)
    def compute_loss(self: Any, *args: Any, **kwargs: Any) -> Any:
        if (exchange := vars(self).get(_EXCHANGE)) is None:
            return original(self, *args, **kwargs)
        return exchange.compute_loss(lambda view: original(view, *args, **kwargs), formulas)

    patch(_path(kind), **{name: compute_loss}, **{record: _settled(record) for record in _RECORDS})


def _settled(name: str) -> property:
    """Return a property for an ordinary attribute, which records the pending metrics before any access."""

    def read(trainer: Any) -> Any:
        if name not in vars(trainer):
            raise AttributeError(name)
        return _settle(trainer)[name]

    return property(read, lambda trainer, value: _settle(trainer).update({name: value}))


def _path(kind: type) -> str:
    return f"{kind.__module__}.{kind.__name__}"
