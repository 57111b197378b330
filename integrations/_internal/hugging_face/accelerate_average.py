"""Resume what Accelerate has saved with local steps in a run that averages gradients, from the workers' average.

Such a checkpoint differs from a plain one in three ways:

* The optimizers' files have our entries. With exact parts they have no tensors, which are in the parts.
* With FSDP2, only the parts hold the trained models and their optimizers.
* Each optimizer has added one registered object, and Accelerate matches those with their files by number.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from accelerate import Accelerator
from accelerate.optimizer import AcceleratedOptimizer
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt._patching import replaced
from decent_opt.config.method import warn_of_average
from decent_opt.integrations._internal.hugging_face.accelerate_allreduce import resume_counters
from decent_opt.integrations._internal.hugging_face.rank_checkpoints import load_average_of_parts, parts_name
from decent_opt.local_steps.state.optimizer_state import without_own_entries
from decent_opt.local_steps.state.param_groups import STEP


class Pair(NamedTuple):
    """A prepared optimizer with its model.

    Attributes:
        checkpoint_index: The place that its local steps take among the objects that are registered for checkpointing.
    """

    model: nn.Module
    optimizer: AcceleratedOptimizer
    checkpoint_index: int

    @property
    def module(self) -> nn.Module:
        """The model without the wrappers that Accelerate adds for DDP."""
        inner = getattr(self.model, "_orig_mod", self.model)
        return inner.module if isinstance(inner, DistributedDataParallel) else inner


@contextmanager
def loading_average(accelerator: Accelerator, folder: str, pairs: Sequence[Pair]) -> Iterator[None]:
    """Make `load_state` accept a checkpoint of local steps inside the context, and then load its parts. Collective."""
    steps: list[int] = []

    def load_plain_state(load: Callable[[dict[str, Any]], None], state: dict[str, Any]) -> None:
        steps.append(state["param_groups"][0].get(STEP, 0))
        load(without_own_entries(state))

    registered = list(accelerator._custom_objects)
    with ExitStack() as stack:
        for pair in pairs:
            registered.insert(pair.checkpoint_index, _Placeholder())
            load = partial(load_plain_state, pair.optimizer.load_state_dict)
            stack.enter_context(replaced(pair.optimizer, load_state_dict=load))
        stack.enter_context(replaced(accelerator, _custom_objects=registered))
        if accelerator.is_fsdp2:
            models = [item for item in accelerator._models if all(item is not pair.model for pair in pairs)]
            optimizers = [item for item in accelerator._optimizers if all(item is not pair.optimizer for pair in pairs)]
            stack.enter_context(replaced(accelerator, _models=models, _optimizers=optimizers))
        yield
    for number, pair in enumerate(pairs):
        if accelerator.is_fsdp2:  # Imported lazily, so that other runs do not depend on FSDP2's private classes.
            from decent_opt.integrations._internal.fsdp.full_model import free_gathered

            free_gathered(pair.model)
        model = pair.model if accelerator.is_fsdp2 else pair.module
        step = load_average_of_parts(Path(folder, parts_name(number)), model, pair.optimizer.optimizer)
        steps.append(step or 0)
    resume_counters(accelerator, max(steps))
    warn_of_average(folder)


class _Placeholder:
    """Takes the number of an object of local steps, whose file is empty."""

    def load_state_dict(self, state: object) -> None:
        """Do nothing."""
