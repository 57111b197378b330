"""Decide whether a Trainer with local steps keeps `average_tokens_across_devices`.

With it, the Trainer gathers the ranks' token counts once per optimizer step and scales each rank's loss by its share.
The mean of the workers' gradients then weighs all tokens equally, as under DDP. The gather uses the default process
group, so it does not queue behind our messages, but all ranks must reach it in every step.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from decent_opt.config import DecentConfig, Source, resolve
from decent_opt.integrations._internal.deepspeed.block_options import with_block
from decent_opt.integrations._internal.hugging_face.run_file import saved_without_token_average

if TYPE_CHECKING:
    from transformers import TrainingArguments

logger = logging.getLogger(__name__)


def settle_token_average_early(args: TrainingArguments, source: Source) -> None:
    """Call `settle_token_average` before training if the options already determine the period.

    Evaluation losses before and during training are then computed in the same way.
    """
    plugin = getattr(args, "deepspeed_plugin", None)
    config = resolve(with_block(source, {} if plugin is None else plugin.deepspeed_config), {})
    if isinstance(config, DecentConfig) and config.has_rounds:
        settle_token_average(args, config, None)


def settle_token_average(args: TrainingArguments, config: DecentConfig, resumed_from: str | None) -> None:
    """Disable `average_tokens_across_devices` with a warning if this run cannot use it. This is a collective call."""
    if not args.average_tokens_across_devices or args.world_size == 1:
        return
    if config.period != 1:
        reason = f"workers with period={config.period} do not wait for each other at every step"
    elif config.on_peer_loss == "continue":
        reason = "the Trainer cannot gather token counts after the loss of a peer"
    elif resumed_from is not None and saved_without_token_average(resumed_from, args.ddp_timeout):
        reason = f"{resumed_from} was trained without it"
    else:
        return
    args.average_tokens_across_devices = False
    if args.process_index == 0:
        logger.warning(
            "average_tokens_across_devices is turned off, because %s. Each worker's loss is the mean over its own "
            "tokens, so tokens in short batches weigh more. Set it to False to silence this warning.",
            reason,
        )
