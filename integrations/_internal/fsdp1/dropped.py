"""Keep held gradients from outliving the sums that FSDP1 drops by itself under `use_orig_params`.

FSDP1 zeroes the sum of each parameter without a `.grad` before the unit's next all-gather, and frees the whole sum if
no parameter has one. Each rank decides that for its own shard, but all ranks must hold the same gradients. We therefore
follow the two causes, which they share:

    a parameter is frozen      `_use_sharded_grad_views` clears its `.grad`, after a forward pass or a reduction
    a parameter is replaced    `_writeback_orig_params` takes the new one's `.grad`, usually None

The adapter handles scripts that clear `.grad` themselves, and units that a backward pass enters without reducing them.
"""

from __future__ import annotations

from typing import Any

import torch

from decent_opt.exchange.attachment import Attachment
from decent_opt.integrations._internal.fsdp1.flat_parameters import has_replaced_parameter
from decent_opt.integrations._internal.fsdp1.incomplete import IncompleteGradients


def follow_dropped_gradients(handle: Any, attachment: Attachment, incomplete: IncompleteGradients) -> None:
    """Make a unit lose the held part of a gradient whenever it loses its own."""
    use_views = handle._use_sharded_grad_views
    write_back = handle._writeback_orig_params

    def drop_frozen(*args: Any, **kwargs: Any) -> Any:
        if handle in incomplete:
            attachment.drop_gradients(incomplete.forget_frozen(handle))
            if not attachment.sharded.is_holding:
                incomplete.clear()
        return use_views(*args, **kwargs)

    def complete_replaced(*args: Any, **kwargs: Any) -> Any:
        if handle in incomplete and has_replaced_parameter(handle):
            # FSDP1 lets a single rank replace its shard. An access then raises, whereas a drop would go unnoticed.
            attachment.on_gradient_access()
            # This is FSDP1's stream for casts, for which the readers of gradients do not always wait.
            torch.get_device_module(attachment.device).synchronize(attachment.device)
        return write_back(*args, **kwargs)

    # Both run inside forward passes, where the compiler would trace the wrappers of `Replacements.before`.
    attachment.replacements.set(
        handle,
        _use_sharded_grad_views=torch.compiler.disable(drop_frozen),
        _writeback_orig_params=torch.compiler.disable(complete_replaced),
    )
