"""Save a checkpoint on all ranks and exit when any of them receives SIGTERM, the schedulers' preemption notice."""

import multiprocessing
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
import torch.distributed as dist
from transformers import TrainerCallback

from decent_opt.communication import Transport, control
from decent_opt.communication.distributed import DistributedTransport

_LONG_STEP_SECONDS = 5.0  # A round trip of 100 ms adds at most 2% to such a step.
_CAN_SHIELD_WORKERS = hasattr(signal, "sigwaitinfo")  # macOS lacks it, and does not fork its workers.


@contextmanager
def saving_on_notice(trainer: Any) -> Iterator[None]:
    """Handle SIGTERM while the Trainer trains in this block. All ranks must call this."""
    with ExitStack() as cleanup:
        if _CAN_SHIELD_WORKERS:  # Python's default is a fork server, whose children the notice would kill.
            cleanup.callback(multiprocessing.set_start_method, multiprocessing.get_start_method(), force=True)
            multiprocessing.set_start_method("fork", force=True)
        callback = _SaveOnNotice(control(trainer.args.ddp_timeout), cleanup)
        trainer.add_callback(callback)
        cleanup.callback(trainer.remove_callback, callback)
        yield


class _SaveOnNotice(TrainerCallback):
    """The signal handler and the callback.

    Each short step starts a vote over gloo, which the next step reads. A long step waits for its own vote, which costs
    a round trip, because another step might use up the notice.
    """

    def __init__(self, transport: Transport, cleanup: ExitStack) -> None:
        self._transport = transport
        self._cleanup = cleanup
        self._has_notice = False
        self._step_began = time.monotonic()
        self._vote: Callable[[], Sequence[int]] = lambda: (False, True)  # on a notice, and on long steps

    def __call__(self, *_: object) -> None:
        self._has_notice = True

    def on_train_begin(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        if threading.current_thread() is threading.main_thread():
            self._handle(signal.SIGTERM, self)
            if dist.is_torchelastic_launched():  # Python's handler cannot run while a collective waits for a lost host.
                self._handle(signal.SIGINT, signal.SIG_DFL)

    def on_step_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        has_notice, steps_are_long = self._vote()
        own = (self._has_notice, time.monotonic() - self._step_began > _LONG_STEP_SECONDS)
        self._step_began = time.monotonic()
        if steps_are_long or not isinstance(self._transport, DistributedTransport):
            result = [any(flags) for flags in zip(*self._transport.gather(own), strict=True)]
            has_notice = result[0]
            self._vote = lambda: result
        else:
            wait = self._transport.start_maximum_(torch.tensor(own, dtype=torch.uint8, device="cpu"))
            self._vote = lambda: wait().tolist()
        if has_notice:
            control.should_save = True
            control.should_training_stop = True  # `recovery` never skips such a save.
            control.should_evaluate = False

    def on_save(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        # This vote blocks, so no rank exits while another writes. It also catches a notice during a regular save.
        self._vote()
        if any(self._transport.gather(self._has_notice)):
            if args.local_process_index == 0:
                print(f"Saved step {state.global_step} and stopped, because a rank received SIGTERM.", flush=True)
            raise SystemExit(128 + signal.SIGTERM)

    def on_train_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        self._vote()

    def _handle(self, number: signal.Signals, handler: Any) -> None:
        previous = signal.signal(number, handler)
        self._cleanup.callback(signal.signal, number, previous or signal.SIG_DFL)


def _shield_forked_worker() -> None:
    """Let only its parent terminate a data loader's worker. torchrun and Slurm signal it too, which fails the rank."""
    if isinstance(signal.getsignal(signal.SIGTERM), _SaveOnNotice):
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # torch would replace a handler.
        threading.Thread(target=_exit_when_terminated_by, args=(os.getppid(),), daemon=True).start()


def _exit_when_terminated_by(parent: int) -> None:
    while signal.sigwaitinfo([signal.SIGTERM]).si_pid != parent and os.getppid() == parent:
        pass
    os._exit(0)


if _CAN_SHIELD_WORKERS:
    os.register_at_fork(after_in_child=_shield_forked_worker)
