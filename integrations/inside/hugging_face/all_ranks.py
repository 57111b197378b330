"""What a framework does on every rank has to be agreed between all of them, also where the workers are hosts."""

from __future__ import annotations

from decent_opt.worker.worker import Rounds


def on_any_rank(rounds: Rounds, answer: bool) -> bool:
    """Is it true on any rank? Collective."""
    for transport in rounds.transports:
        answer = any(transport.gather(answer))
    return answer
