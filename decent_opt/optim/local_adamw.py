"""`LocalAdamW`: AdamW for local steps, with a second moment that is learned from the averaged gradient.

A worker's own second moment is that of a noisy gradient, E g_k^2 = gbar^2 + s^2, whereas the averaged gradient that
AdamW sees under DDP has gbar^2 + s^2 / n. With local steps, AdamW's denominator is therefore up to sqrt(n) times too
large, and the averaged model moves too slowly at any period. `LocalAdamW` learns the second moment during the warm-up,
while gradients are still averaged, and keeps it afterward. The first moment stays local.

`WarmupMomentAdamW`, the base optimizer, implements this rule for each parameter tensor (squares are elementwise):

    warm-up, gbar = mean of the workers' g:   v <- b2 v + (1 - b2) gbar^2          AdamW, as under DDP
                                              u <- b2 u + (1 - b2) g^2             local gradient, for the floor
                                              a <- b a + (1 - b) ||gbar||^2        levels, with a short memory b
                                              s <- b s + (1 - b) ||g||^2
    end of the warm-up:                       V = v / (1 - b2^t),   c = (a / s) / sum(V)
    afterward, "trend":                       v^ = max(c s V, f u^ / n)            s and u keep tracking the local g
               "frozen":                      v^ = max(V, f u^ / n)
               "refreshed":                   as "frozen", and V <- r V + (1 - r) gbar^2 in one synchronous step
                                              after every R-th round
               "local":                       plain AdamW, with v^ from the local g
    always:                                   m <- b1 m + (1 - b1) g;   x <- (1 - lr decay) x - lr m^ / (sqrt(v^) + eps)

"trend" keeps the shape of V within each tensor and scales its level with the local gradient: s(t) measures how the
level has changed, and a / s, measured during the warm-up, is the fraction of it that remains after averaging.

The floor protects coordinates that rarely had a gradient during the warm-up, such as those of rare tokens, whose V is
close to 0. It relies on the fact that averaging over n workers reduces the second moment by at most a factor of n. A
tensor that had no gradient at all during the warm-up (unfrozen or added later) is updated as in plain AdamW.

This rule is specific to this library. `benchmarks/adam_gap.py` compares it with the alternatives.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor
from torch.optim.optimizer import ParamsT

from decent_opt.compression.base import wide
from decent_opt.config import DecentConfig, Source, drop_none
from decent_opt.errors import ConfigError
from decent_opt.local_steps.state.replica import OWN_PREFIX
from decent_opt.optim.decentralized import Decentralized

logger = logging.getLogger(__name__)
SecondMoment = Literal["trend", "frozen", "refreshed", "local"]
RULES = ("trend", "frozen", "refreshed", "local")

OWN_SQUARE = OWN_PREFIX + "own_square"  # u
OWN_LEVEL = OWN_PREFIX + "own_level"  # s
MEAN_LEVEL = OWN_PREFIX + "mean_level"  # a during the warm-up, c afterwards
FLOOR = OWN_PREFIX + "floor"  # f / n, or 1 for a tensor that has no warm-up statistics
_LEVEL_MEMORY = 0.9  # b: a short memory, so that the levels follow the current gradient norm
_FLOOR = 0.2  # f: scales the floor u^ / n, which protects coordinates whose V is close to 0
_MIN_MOMENT_SUM = 1e-38  # lower bound of sum(V), which avoids a division by zero
_DEFAULT_OUTER_MOMENTUM = 0.5  # for uncompressed rounds only; see `LocalAdamW._resolve`


class WarmupMomentAdamW(torch.optim.AdamW):
    """AdamW whose second moment can be fixed after a warm-up. This is the base optimizer of `LocalAdamW`.

    Every parameter group holds "second_moment" (the rule) and "second_moment_fixed" (0 until the warm-up ends, then 1).
    The values of the first group apply to all groups.
    """

    HYPERPARAMETERS = ("second_moment", "second_moment_fixed", "refresh_every", "refresh_memory")

    def __init__(
        self, params: ParamsT, *, second_moment: str, refresh_every: int, refresh_memory: float, **adamw: Any
    ) -> None:
        super().__init__(params, **adamw)
        self.defaults.update(
            second_moment=second_moment,
            second_moment_fixed=0,
            refresh_every=refresh_every,
            refresh_memory=refresh_memory,
        )
        self._add_missing_hyperparameters()

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)
        self._add_missing_hyperparameters()

    def _add_missing_hyperparameters(self) -> None:
        """Add this class's hyperparameters to groups that lack them, such as those loaded from a plain AdamW."""
        for group in self.param_groups:
            for name in self.HYPERPARAMETERS:
                group.setdefault(name, self.defaults[name])

    @property
    def _rule(self) -> str:
        return str(self.param_groups[0]["second_moment"])

    @property
    def _fixed(self) -> bool:
        return bool(self.param_groups[0]["second_moment_fixed"])

    def fingerprint(self, config: DecentConfig) -> dict[str, str]:
        """Validate the options of `LocalAdamW` and return those that must be identical on all ranks."""
        group = self.param_groups[0]
        every = group["refresh_every"]
        memory = group["refresh_memory"]
        if self._rule not in RULES:
            raise ConfigError(f"second_moment must be one of {', '.join(RULES)}, got {group['second_moment']!r}")
        if self._rule != "local" and not config.warmup_steps:
            raise ConfigError(
                "warmup_steps must be positive because the second moment is learned in the warm-up, got "
                f'{config.warmup_steps}; set it to 20 to 30 % of all steps, or use second_moment="local"'
            )
        if type(every) is not int or every < 1:
            raise ConfigError(f"refresh_every must be a positive integer, got {every!r}")
        if isinstance(memory, bool) or not isinstance(memory, (int, float)) or not 0 <= memory < 1:
            raise ConfigError(f"refresh_memory must be a number in [0, 1), got {memory!r}")
        return {name: repr(group[name]) for name in ("second_moment", "refresh_every", "refresh_memory")}

    def wants_average(self, round: int) -> bool:
        """Return whether the step after `round` rounds averages gradients, as "refreshed" does every R rounds."""
        return self._rule == "refreshed" and round > 0 and round % self.param_groups[0]["refresh_every"] == 0

    def observe_own_gradients(self) -> None:
        """Update the statistics of the local gradients, before the gradients are averaged.

        Computes u <- b2 u + (1 - b2) g^2 and s <- b s + (1 - b) ||g||^2. After the warm-up this does nothing, because
        `step` updates the statistics itself.
        """
        if self._fixed:
            return
        for group in self.param_groups:
            entries, _, gradients = self._init_states(group)
            if entries and self._rule != "local":
                _update_squares([e[OWN_SQUARE] for e in entries], gradients, group["betas"][1])
                _update_levels([e[OWN_LEVEL] for e in entries], gradients)

    def observe_mean_gradients(self) -> None:
        """Update the statistics of the averaged gradients.

        Computes a <- b a + (1 - b) ||gbar||^2 during the warm-up, and V <- r V + (1 - r) gbar^2 at a refresh.
        """
        for group in self.param_groups:
            entries, _, gradients = self._init_states(group)
            if entries and not self._fixed:
                _update_levels([e[MEAN_LEVEL] for e in entries], gradients)
            elif entries:
                _update_squares([e["exp_avg_sq"] for e in entries], gradients, group["refresh_memory"])

    def end_warmup(self, workers: int) -> None:
        """Fix the second moment at the end of the warm-up.

        Replaces v by V = v / (1 - b2^t) and a by c = (a / s) / sum(V), which `step` uses from then on. On a worker that
        joined after the warm-up, this converts only the state that other workers had sent before it ended.
        """
        if workers == 1 and self._rule != "local":
            logger.warning(
                'Switching to second_moment="local", because there was no other worker when the warm-up ended'
            )
            for group in self.param_groups:
                group["second_moment"] = "local"
        if self._rule == "local":
            return
        for group in self.param_groups:
            for state in (self.state.get(parameter, {}) for parameter in group["params"]):
                if "exp_avg_sq" not in state or not (steps := state["step"].item()):
                    continue  # this parameter has not had a gradient yet
                V = state["exp_avg_sq"]
                if self._fixed and (state[FLOOR] != 1 or not V.any()):
                    continue
                V.div_(1 - group["betas"][1] ** steps)
                share = torch.where(state[OWN_LEVEL] > 0, state[MEAN_LEVEL] / state[OWN_LEVEL], 1.0)
                state[MEAN_LEVEL].copy_(share / V.sum(dtype=wide(V.dtype)).clamp(min=_MIN_MOMENT_SUM))
                state[OWN_LEVEL].div_(1 - _LEVEL_MEMORY**steps)
                state[FLOOR] = _FLOOR / workers
        for group in self.param_groups:
            group["second_moment_fixed"] = 1

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take one optimizer step, which is a plain AdamW step until `end_warmup` fixes the second moment."""
        if not self._fixed:
            if not self.state:
                # Create all entries at once: checkpoint tools assume that the first step creates every key.
                for group in self.param_groups:
                    self._init_states(group)
            return super().step(closure)
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        for group in self.param_groups:
            self._step_with_fixed_moment(group)
        return loss

    def _step_with_fixed_moment(self, group: dict[str, Any]) -> None:
        """Update one parameter group using the fixed second moment.

        Computes m <- b1 m + (1 - b1) g and x <- (1 - lr decay) x - lr m^ / (sqrt(v^) + eps).
        """
        entries, parameters, gradients = self._init_states(group)
        if not entries:
            return
        lr = float(group["lr"])
        beta1, beta2 = group["betas"]
        steps = [e["step"] for e in entries]
        torch._foreach_add_(steps, 1)
        exp_avgs = [e["exp_avg"] for e in entries]
        torch._foreach_lerp_(exp_avgs, gradients, 1 - beta1)
        counts = [t.item() for t in steps]
        own_squares = [e[OWN_SQUARE] for e in entries]
        moments = [e["exp_avg_sq"] for e in entries]
        _update_squares(own_squares, gradients, beta2)
        roots = list(
            torch._foreach_mul(own_squares, [e[FLOOR] / (1 - beta2**t) for e, t in zip(entries, counts, strict=True)])
        )
        if self._rule == "trend":
            own_levels = [e[OWN_LEVEL] for e in entries]
            _update_levels(own_levels, gradients)
            scale = torch._foreach_mul([e[MEAN_LEVEL] for e in entries], own_levels)
            moments = [V * c for V, c in zip(moments, scale, strict=True)]
        torch._foreach_maximum_(roots, moments)
        torch._foreach_sqrt_(roots)
        torch._foreach_add_(roots, group["eps"])
        torch._foreach_mul_(parameters, 1 - lr * group["weight_decay"])
        torch._foreach_addcdiv_(parameters, exp_avgs, roots, [-lr / (1 - beta1**t) for t in counts])

    def _init_states(self, group: dict[str, Any]) -> tuple[list[dict[str, Any]], list[Tensor], list[Tensor]]:
        """Return the states, parameters and gradients of the group's parameters that have a gradient.

        Missing state entries are created, including torch's own.
        """
        parameters = [p for p in group["params"] if p.grad is not None]
        for parameter in parameters:
            state = self.state[parameter]
            if "exp_avg" not in state:
                state["step"] = torch.tensor(0.0)
                for name in ("exp_avg", "exp_avg_sq"):
                    state[name] = torch.zeros_like(parameter, memory_format=torch.preserve_format)
            if OWN_SQUARE not in state and self._rule != "local":
                state[OWN_SQUARE] = torch.zeros_like(parameter, memory_format=torch.preserve_format)
                state[FLOOR] = 1.0
            for name in (OWN_LEVEL, MEAN_LEVEL):
                if name not in state:
                    state[name] = torch.zeros((), dtype=wide(parameter.dtype), device=parameter.device)
        return [self.state[p] for p in parameters], parameters, [p.grad for p in parameters]


class LocalAdamW(Decentralized):
    """AdamW with local steps and a second moment learned from averaged gradients.

        optimizer = LocalAdamW(model.parameters(), lr=1e-3, warmup_steps=300, algorithm="pd", period=8)

    With a single rank, it behaves like `torch.optim.AdamW`.

    Args:
        params, lr, betas, eps, weight_decay: As in `torch.optim.AdamW`.
        warmup_steps: The number of initial steps with averaged gradients; 20 to 30 % of all steps works well. Required,
            either here or in `config`.
        second_moment: "trend" (default), "frozen", "refreshed" or "local". The module docstring defines these rules.
        refresh_every: For "refreshed", the number of rounds R between two synchronous steps.
        refresh_memory: For "refreshed", the weight r of the old value.
        period, topology, outer_momentum, options: As in `Decentralized`. If None, the values come from `config` and
            otherwise default to 8, "ring" and 0.5. With compressed rounds, `outer_momentum` defaults to 0.

    Raises:
        ConfigError: In the same cases as `Decentralized`, or if there is no warm-up to learn the second moment from.
    """

    algorithm: ClassVar[str | None] = "pd"

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 1e-2,
        *,
        warmup_steps: int | None = None,
        second_moment: SecondMoment = "trend",
        refresh_every: int = 4,
        refresh_memory: float = 0.9,
        period: Any = None,
        topology: Any = None,
        outer_momentum: float | None = None,
        **options: Any,
    ) -> None:
        base = WarmupMomentAdamW(
            params,
            lr=lr,
            betas=betas,
            eps=eps,
            weight_decay=weight_decay,
            second_moment=second_moment,
            refresh_every=refresh_every,
            refresh_memory=refresh_memory,
        )
        explicit = drop_none(warmup_steps=warmup_steps, period=period, topology=topology, outer_momentum=outer_momentum)
        super().__init__(base, **explicit, **options)

    def _resolve(self, config: Source, options: dict[str, Any], default: str) -> DecentConfig | ConfigError:
        resolved = super()._resolve(config, options, default)
        if isinstance(resolved, ConfigError) or resolved.algorithm != "pd":
            # Compressed rounds get no outer momentum by default: it acts like a larger gamma.
            return resolved
        return resolved.with_preset({"outer_momentum": _DEFAULT_OUTER_MOMENTUM})

    def plain_state_dict(self) -> dict[str, Any]:
        """Return a state dict for `torch.optim.AdamW`, with V rescaled for its bias correction."""
        fixed = self.param_groups[0]["second_moment_fixed"]
        plain = super().plain_state_dict()
        for group in plain["param_groups"]:
            for name in WarmupMomentAdamW.HYPERPARAMETERS:
                del group[name]
            for index in group["params"]:
                if fixed and index in plain["state"]:
                    entries = plain["state"][index]
                    scale = 1 - group["betas"][1] ** float(entries["step"])
                    plain["state"][index] = {**entries, "exp_avg_sq": entries["exp_avg_sq"] * scale}
        return plain


def _update_squares(squares: list[Tensor], gradients: list[Tensor], memory: float) -> None:
    """Update moving averages of squared gradients: square <- memory square + (1 - memory) g^2, elementwise."""
    torch._foreach_mul_(squares, memory)
    torch._foreach_addcmul_(squares, gradients, gradients, value=1 - memory)


def _update_levels(levels: list[Tensor], gradients: list[Tensor]) -> None:
    """Update moving averages of squared gradient norms, one per tensor: level <- b level + (1 - b) ||g||^2."""
    norms = torch._foreach_norm(gradients, 2, wide(gradients[0].dtype))
    torch._foreach_lerp_(levels, torch._foreach_mul(norms, norms), 1 - _LEVEL_MEMORY)
