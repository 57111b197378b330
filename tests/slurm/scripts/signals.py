"""Print each signal that arrives and whether Slurm has sent it, until the file `stop` exists."""

import signal
from pathlib import Path

# Real-time signals are queued, so two of them never merge into one.
AWAITED = [signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP, signal.SIGRTMIN]

signal.pthread_sigmask(signal.SIG_BLOCK, AWAITED)
print("ready", flush=True)
while (received := signal.sigtimedwait(AWAITED, 0.3)) or not Path("stop").exists():
    if received:
        sender = Path(f"/proc/{received.si_pid}/comm").read_text("ascii").strip()
        print(f"received {received.si_signo} from {sender}", flush=True)
