"""How a check of `decent-opt doctor --gpu` ends: it returns what it has found, or raises."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Mapping
from logging.handlers import BufferingHandler

import torch

from decent_opt.native import gpu

Check = Callable[[torch.device], str]
Outcome = tuple[bool | None, str]  # whether a check has passed (None if it was skipped), and what it has found


class CheckFailed(Exception):
    """A check has run and found a wrong result."""


class CheckSkipped(Exception):
    """A check cannot run in this job. All ranks raise it together."""


def attempt(check: Check, device: torch.device) -> Outcome:
    """Run a check, and return its outcome on this rank."""
    # A kernel that fails its self-test is replaced by torch operations, and only the log says so and why.
    warnings = BufferingHandler(capacity=sys.maxsize)
    warnings.setLevel(logging.WARNING)
    gpu.logger.addHandler(warnings)
    try:
        passed, found = True, check(device)
    except CheckSkipped as reason:
        return None, str(reason)
    except CheckFailed as failure:
        passed, found = False, str(failure)
    except Exception as error:  # The remaining checks still run.
        passed, found = False, f"{type(error).__name__}: {error}"
    finally:
        gpu.logger.removeHandler(warnings)
    if warnings.buffer:
        return False, " ".join(record.getMessage() for record in warnings.buffer)
    return passed, found


def describe_failures(failures: Mapping[int, str]) -> str:
    """Return each distinct message with the ranks that have reported it."""
    ranks: dict[str, list[str]] = {}
    for rank, message in sorted(failures.items()):
        ranks.setdefault(message, []).append(str(rank))
    return "; ".join(f"rank {', '.join(numbers)}: {message}" for message, numbers in ranks.items())
