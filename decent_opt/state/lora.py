"""Find LoRA adapters that local steps cannot average exactly.

An adapter adds the product B A to a weight. A round averages each factor, and mean(B) mean(A) differs from mean(B A)
unless all workers have the same A. Freezing the randomly initialized factor ensures that, and sends fewer bytes.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from torch import Tensor

logger = logging.getLogger(__name__)

# The name of the random factor, and of the one that starts at zero and must therefore be trained.
_FACTORS = {
    "lora_A": "lora_B",
    "lora_embedding_B": "lora_embedding_A",  # PEFT initializes an embedding's adapter the other way around.
    "lora_a": "lora_b",
    "lora_down": "lora_up",
}


def freeze_random_factors(named_parameters: Iterable[tuple[str, Tensor]]) -> None:
    """Freeze the random factor of every adapter. Call it before wrapping the model and creating the optimizer."""
    for _, parameter in _factors_to_freeze(named_parameters):
        parameter.requires_grad_(False)


def warn_if_both_factors_train(named_parameters: Iterable[tuple[str, Tensor]]) -> None:
    """Warn if any adapter trains both of its factors. Which parameters train remains the script's choice."""
    if factors := sorted({factor for factor, _ in _factors_to_freeze(named_parameters)}):
        logger.warning(
            "decent-opt: local steps average the two matrices of a LoRA adapter separately, which does not average "
            "their product and may raise the loss. Call requires_grad_(False) on the %s parameters before wrapping "
            'the model (--freeze_lora_a in the sft recipe), or use algorithm="allreduce".',
            " and ".join(factors),
        )


def _factors_to_freeze(named_parameters: Iterable[tuple[str, Tensor]]) -> list[tuple[str, Tensor]]:
    """Return the random factors that are trained together with their partners, each with its key in `_FACTORS`."""
    trained = {f".{name}.": parameter for name, parameter in named_parameters if parameter.requires_grad}
    return [
        (factor, parameter)
        for name, parameter in trained.items()
        for factor, partner in _FACTORS.items()
        if f".{factor}." in name and name.replace(f".{factor}.", f".{partner}.") in trained
    ]
