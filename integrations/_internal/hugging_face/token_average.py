"""Decide whether a Trainer with local steps keeps `average_tokens_across_devices`.

With it, the Trainer gathers the ranks' token counts once per optimizer step and scales each rank's loss by its share.
The mean of the workers' gradients then weighs all tokens equally, as under DDP. The gather uses the default process
group, so it does not queue behind our messages, but it takes a round trip in every step. It stays on with any period,
because without it, tokens in short batches weigh more, and the model learns another distribution.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from decent_opt.integrations._internal.hugging_face.run_file import saved_without_token_average

if TYPE_CHECKING:
    from transformers import TrainingArguments

logger = logging.getLogger(__name__)


def settle_token_average(args: TrainingArguments, resumed_from: str | None) -> None:
    """Disable `average_tokens_across_devices` with a warning if the resumed run had it off. Collective."""
    if not args.average_tokens_across_devices or args.world_size == 1 or resumed_from is None:
        return
    if not saved_without_token_average(resumed_from, args.ddp_timeout):
        return
    args.average_tokens_across_devices = False
    if args.process_index == 0:
        logger.warning(
            "average_tokens_across_devices is turned off, because %s. Each worker's loss is the mean over its own "
            "tokens, so tokens in short batches weigh more. Set it to False to silence this warning.",
            f"{resumed_from} was trained without it",
        )
