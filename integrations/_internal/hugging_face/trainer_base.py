"""The interface between `DecentTrainerMixin` and a training method, kept under the single attribute `trainer.decent`.

The mixin calls these hooks without knowing the method. Their defaults leave the Trainer as it is. The subclasses are in
`trainer_allreduce.py` and `trainer_state.py`, and `trainer_method.py` chooses between them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import transformers.trainer
from accelerate import Accelerator
from torch import nn
from torch.distributed.checkpoint.state_dict import get_model_state_dict
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from decent_opt._patching import replaced
from decent_opt.checkpoint.saves import SaveId, label_folder, label_random_state
from decent_opt.communication import connect, control
from decent_opt.config import Source
from decent_opt.config.buckets import BUCKET_MB
from decent_opt.integrations._internal.deepspeed.sharding import answering_rank
from decent_opt.integrations._internal.hugging_face.fsdp_files import files_on_every_host, gathered, gathered_from_cache
from decent_opt.integrations._internal.hugging_face.layout import is_fsdp1, is_sharded, keeps_sharding
from decent_opt.integrations._internal.hugging_face.recovery import Recovery
from decent_opt.integrations._internal.hugging_face.resume_check import STATE_FILE, fetch_best_weights, step_of
from decent_opt.integrations._internal.hugging_face.round_metrics import RoundMetrics
from decent_opt.integrations._internal.hugging_face.same_schedule import check_same_schedule
from decent_opt.integrations._internal.hugging_face.save_ids import TRAINER_FILES
from decent_opt.integrations._internal.hugging_face.saving import Saving, written_where_asked
from decent_opt.integrations._internal.hugging_face.sharding import preparing_by_host
from decent_opt.integrations.accelerate import decentralized
from decent_opt.local_steps.worker import Worker
from decent_opt.monitoring import Monitor
from decent_opt.monitoring.usage import Usage
from decent_opt.replica.buffer_rules import persistent_buffers
from decent_opt.replica.initial_sync import broadcast_differing_

if TYPE_CHECKING:
    from transformers import Trainer


class TrainerHooks:
    """The hooks of a training method in a Trainer, and the state that all methods have.

    Attributes:
        config: The source of the options, as the user gave it.
        metrics: The communication metrics that are logged.
        resumed_from: The checkpoint that the Trainer has just loaded, until `begin` has handled it.
        connected: Whether the method has taken over the optimizer or the model. It cannot be replaced after that.
        recovery: Set during `train()` if that option is on.
        run_id: The random ID of the latest call of `train()`, which all ranks share.
        saving: The votes on a checkpoint, which are active inside `saving_checkpoint`.
    """

    def __init__(self, trainer: Trainer, config: Source = None) -> None:
        self.trainer = trainer
        self.config = config
        self.metrics = RoundMetrics()
        self.resumed_from: str | None = None
        self.connected = False
        self.recovery: Recovery | None = None
        self.run_id = ""
        self.saving = Saving()

    @property
    def model(self) -> nn.Module:
        """The unwrapped model, which is the one passed to callbacks."""
        assert self.trainer.model is not None
        return self.trainer.model

    @property
    def source(self) -> Source:
        """The source of the options in force."""
        return self.config

    @property
    def is_sharded(self) -> bool:
        """Whether the Trainer uses FSDP, or ZeRO stage 1, 2 or 3."""
        return is_sharded(self.trainer.accelerator)

    @property
    def mixing(self) -> Any:
        """The optimizer or DeepSpeed engine that provides `consensus_()` and `averaged()`."""
        if self.trainer.is_deepspeed_enabled:
            return self.trainer.deepspeed
        assert self.trainer.optimizer is not None
        return decentralized(self.trainer.optimizer)

    @property
    def rounds(self) -> Worker:
        """The `Worker` that communicates with the other replicas."""
        mixing = self.mixing
        rounds: Worker = (mixing.decent if self.trainer.is_deepspeed_enabled else mixing).rounds
        return rounds

    @property
    def apart(self) -> bool:
        """Whether the workers' parameters may currently differ."""
        return False

    @property
    def averages_after_epochs(self) -> bool:
        """Whether a callback of this rank needs the workers' average at the end of each epoch."""
        return False

    def count_records(self, monitor: Monitor) -> None:
        """Start new metrics that count the records of this monitor."""
        self.metrics = RoundMetrics()
        self.metrics.follow(monitor, Usage.TRAINER)

    # -- Training, in the order of the calls ---------------------------------------------------------------------

    def install(self) -> None:
        """Validate and adjust the Trainer when this method is chosen."""

    def restart(self) -> None:
        """Release whatever an earlier `train()` has left that the next one cannot use."""

    @contextmanager
    def sharding_by_host(self) -> Iterator[None]:
        """Make the Trainer shard its model within hosts if it has replicas, and keep FSDP2's files on every host."""
        accelerator = self.trainer.accelerator
        uses_fsdp = self.is_sharded and accelerator.is_fsdp2
        files = files_on_every_host(transformers.trainer) if uses_fsdp else nullcontext()
        with preparing_by_host(accelerator, self.source), files:
            yield

    def training(self) -> AbstractContextManager[None]:
        """Return the context of the Trainer's own `train()`."""
        return nullcontext()

    def wrap(self, optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
        """Return the optimizer that the Trainer should step in place of the one that it has created."""
        return optimizer

    def attach(self) -> None:
        """Attach to the DeepSpeed engine, which exists but has not loaded a checkpoint yet."""

    def load_model(self, checkpoint: str, load: Callable[[], None]) -> None:
        """Load a checkpoint's weights, given the Trainer's own way to do so."""
        load()

    def resume_without_state(self) -> None:
        """Continue from a checkpoint of which `recovery` has loaded only the weights and the schedule."""

    def find_best_checkpoint(self) -> None:
        """Fetch the best checkpoint of a resumed run, which the Trainer forgets on hosts that lack it. Collective."""
        args = self.trainer.args
        state = self.trainer.state
        if self.resumed_from is None or not (args.load_best_model_at_end or self.recovery):
            return
        run_dir = Path(self.resumed_from).parent
        best = Path(state.best_model_checkpoint or "")
        is_here = step_of(best) is not None and best.is_dir() and best.parent.samefile(run_dir)
        transport = control(args.ddp_timeout)
        if not (steps := [step for step in transport.gather(is_here and step_of(best)) if step]):
            return
        folder = run_dir / f"{PREFIX_CHECKPOINT_DIR}-{steps[0]:d}"
        if not is_here:
            state.best_model_checkpoint = str(folder)
        if self.recovery is None or self.recovery.fetch_best(folder, transport):
            fetch_best_weights(folder, self.is_sharded or self.trainer.is_deepspeed_enabled, transport)
        else:
            state.best_model_checkpoint = None
            state.best_global_step = None

    def begin(self) -> None:
        """Finish the setup after everything is constructed and loaded, before the first step."""

    def count_down(self, steps_left: int | None) -> None:
        """Note how many steps are left, including the one that begins, or None after the last."""

    def logs(self) -> dict[str, float]:
        """Return the metrics to log with the training loss."""
        return {}

    def after_step(self) -> AbstractContextManager[None]:
        """Return the context in which the Trainer logs, evaluates and saves after a step."""
        return nullcontext()

    def average(self) -> AbstractContextManager[None]:
        """Return a context in which the model is the average of all workers."""
        return nullcontext()

    def loading_best_model(self) -> AbstractContextManager[None]:
        """Return the context in which the Trainer loads the best checkpoint."""
        return nullcontext()

    def agree(self) -> None:
        """Make the replicas equal at the end of training, before other callbacks run. This is a collective call."""

    def share_best_model(self) -> None:
        """Give all ranks the best model as rank 0 has loaded it. This is a collective call.

        Without a shared folder, the other hosts find no weights, or those of an earlier checkpoint or run.
        """
        args = self.trainer.args
        is_split = self.is_sharded or keeps_sharding(self.trainer.accelerator)
        if args.load_best_model_at_end and not (is_split or self.trainer.is_deepspeed_enabled):
            tensors = {**dict(self.model.named_parameters()), **persistent_buffers(self.model)}
            with closing(connect(None, args.ddp_timeout)) as transport:
                broadcast_differing_(transport, tensors, BUCKET_MB * 10**6)

    def end(self) -> None:
        """Synchronize whatever was loaded or changed since `agree`, after all callbacks have run."""

    # -- Saving --------------------------------------------------------------------------------------------------

    def saving_checkpoint(self, folder: Path) -> AbstractContextManager[None]:
        """Return the context in which the Trainer writes a whole checkpoint."""
        return nullcontext()

    def label_checkpoint(self, folder: Path) -> None:
        """Store the ID of the save that begins, and mark an earlier one in its folder as incomplete."""
        with self.saving.step():
            if self.trainer.args.should_save:
                (folder / STATE_FILE).unlink(missing_ok=True)
                label_folder(folder, self._save_id)

    def label_random_state(self, folder: str) -> None:
        """Add the ID of the running save to the random state that this rank has just written."""
        label_random_state(
            Path(folder, TRAINER_FILES.random_state.format(self.trainer.args.process_index)), self._save_id
        )

    @property
    def _save_id(self) -> SaveId:
        return SaveId(self.run_id, self.trainer.state.global_step)

    def saving_optimizer(self, folder: str) -> AbstractContextManager[None]:
        """Return the context in which the Trainer writes the state of its optimizer and scheduler."""
        return nullcontext()

    @contextmanager
    def weights_on_each_node(self) -> Iterator[None]:
        """Write the model wherever `args.should_save` is set, and take it from the cache if that has the same bits."""
        accelerator = self.trainer.accelerator
        args = self.trainer.args
        engine: Any = self.trainer.deepspeed
        get_state_dict = accelerator.get_state_dict

        def gather(model: nn.Module, **options: Any) -> Any:
            if (state := gathered_from_cache(model, args.should_save)) is not None:
                return state
            if args.save_on_each_node:  # Accelerate gathers the model for global rank 0 only.
                return gathered(get_model_state_dict(model), args.should_save)
            return get_state_dict(model, **options)

        with ExitStack() as stack:
            # A script's own `get_state_dict` decides what is saved.
            if accelerator.is_fsdp2 and getattr(get_state_dict, "__func__", None) is Accelerator.get_state_dict:
                stack.enter_context(replaced(accelerator, get_state_dict=gather))
            if args.save_on_each_node and not is_fsdp1(accelerator):  # With FSDP1, only global rank 0 has the weights.
                stack.enter_context(written_where_asked(accelerator.unwrap_model(self.model, keep_torch_compile=False)))
                if engine is not None and keeps_sharding(accelerator) and args.should_save:  # Likewise with ZeRO-3.
                    consolidate = answering_rank(0)(engine._zero3_consolidated_16bit_state_dict)
                    stack.enter_context(replaced(engine, _zero3_consolidated_16bit_state_dict=consolidate))
            yield

    def make_folder(self, folder: Path) -> list[Path]:
        """Create a checkpoint's folder on this machine, and return the checkpoints that were there before.

        The Trainer records a checkpoint as the best one only on ranks that see its folder, but all ranks of a sharded
        model must load it together.
        """
        earlier = list(folder.parent.glob(f"{PREFIX_CHECKPOINT_DIR}-*"))
        if self.is_sharded:
            with suppress(OSError):  # The save then fails too, at a point where all ranks notice it.
                folder.mkdir(parents=True, exist_ok=True)
        return earlier


class BeginAndEnd(TrainerCallback):
    """A callback that notifies `trainer.decent` when training or a step begins, and when training ends."""

    def __init__(self, trainer: Any) -> None:
        self.trainer = trainer

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        check_same_schedule(self.trainer, self.trainer.decent.averages_after_epochs)
        self.trainer.decent.find_best_checkpoint()
        self.trainer.decent.begin()

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self.trainer.decent.count_down(state.max_steps - state.global_step)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self.trainer.decent.count_down(None)
        self.trainer.decent.agree()
        self.trainer.decent.share_best_model()
        self.trainer.decent.metrics.report.finish()
