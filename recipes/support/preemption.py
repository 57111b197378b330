"""Save a checkpoint on all ranks and exit when any of them receives SIGTERM, the schedulers' preemption notice."""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from transformers import TrainerCallback

from decent_opt.communication import Transport, connect
from decent_opt.communication.distributed import DistributedTransport
from decent_opt.communication.votes import start_vote


@contextmanager
def saving_on_notice(trainer: Any) -> Iterator[None]:
    """Handle SIGTERM while the Trainer trains in this block. All ranks must call this."""
    with closing(connect(None, trainer.args.ddp_timeout, cpu_only=True)) as transport, ExitStack() as cleanup:
        callback = _SaveOnNotice(transport, cleanup)
        trainer.add_callback(callback)
        cleanup.callback(trainer.remove_callback, callback)
        yield


class _SaveOnNotice(TrainerCallback):
    """The signal handler and the callback. Each step starts a one-byte vote over gloo, which the next step reads."""

    def __init__(self, transport: Transport, cleanup: ExitStack) -> None:
        self._transports = [transport] if isinstance(transport, DistributedTransport) else []
        self._cleanup = cleanup
        self._has_notice = False
        self._vote: Callable[[], bool] = lambda: False

    def __call__(self, *_: object) -> None:
        self._has_notice = True

    def on_train_begin(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        if threading.current_thread() is threading.main_thread():
            previous = signal.signal(signal.SIGTERM, self)
            self._cleanup.callback(signal.signal, signal.SIGTERM, previous or signal.SIG_DFL)

    def on_step_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        if self._vote():
            control.should_save = True
            control.should_evaluate = False
        self._vote = start_vote(self._transports, self._has_notice)

    def on_save(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        # This vote blocks, so no rank exits while another writes. It also catches a notice during a regular save.
        self._vote()
        if start_vote(self._transports, self._has_notice)():
            if args.local_process_index == 0:
                is_saved = Path(args.output_dir, f"checkpoint-{state.global_step}").exists()  # A disk may be full.
                outcome = "Saved" if is_saved else "Failed to save"
                print(f"{outcome} step {state.global_step} and stopped, because a rank received SIGTERM.", flush=True)
            raise SystemExit(128 + signal.SIGTERM)

    def on_train_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        self._vote()


def _shield_forked_worker() -> None:
    """Let only its parent terminate a data loader's worker. torchrun and Slurm signal it too, which fails the rank."""
    if isinstance(signal.getsignal(signal.SIGTERM), _SaveOnNotice):
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # torch would replace a handler.
        threading.Thread(target=_exit_when_terminated_by, args=(os.getppid(),), daemon=True).start()


def _exit_when_terminated_by(parent: int) -> None:
    while signal.sigwaitinfo([signal.SIGTERM]).si_pid != parent and os.getppid() == parent:
        pass
    os._exit(0)


if hasattr(signal, "sigwaitinfo"):  # macOS lacks it, and does not fork its workers.
    os.register_at_fork(after_in_child=_shield_forked_worker)
