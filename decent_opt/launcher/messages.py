"""Status messages for the user of an unmodified script."""

from __future__ import annotations

import os
from collections.abc import Sequence

import torch.distributed as dist

from decent_opt._debug import debug
from decent_opt.config import DecentConfig
from decent_opt.config.method import resolve_method
from decent_opt.config.presets import PRESETS
from decent_opt.config.switches import Switch
from decent_opt.exchange.attachment import Attachment
from decent_opt.monitoring import Monitor, announcements
from decent_opt.monitoring.activity import is_first_rank, is_ray_worker, record_active

_ACTIONS = {
    "allreduce": "average their gradients with the {bits}-bit all-reduce",
    "sparse": "use the sparse exchange with {bits}-bit slices",
    "blocks": "average their gradients with m/n blocks",
    "onebit": "exchange compressed parameter updates at every step (CPD-SGDM)",
    "cpd": "exchange compressed parameter updates (CPD-SGDM)",
    "cpd-paper": "exchange compressed parameter updates (CPD-SGDM with the paper's settings)",
    "pd": "exchange uncompressed parameters (PD-SGDM)",
}


def workers() -> int:
    """Return the world size, from the environment if the process group is not initialized yet."""
    if dist.is_initialized():
        return dist.get_world_size()
    return int(os.environ.get("WORLD_SIZE") or os.environ.get("HOROVOD_SIZE") or 1)


def print_rank0(sentence: str) -> None:
    """Print one line to stderr on rank 0."""
    if is_first_rank():
        announcements.say(sentence)


def tell_off(setting: str) -> None:
    """Say that the job runs without decent-opt, unless a launcher has said so."""
    may_not_train = is_ray_worker() and not (dist.is_initialized() or "RANK" in os.environ)
    if is_first_rank() and not (Switch.DISABLE.is_exported or may_not_train):
        announcements.say_once(f"turned off by {setting}, so the job runs unchanged.")


def announce(attachment: Attachment, name: str, how: str = "", left_alone: Sequence[str] = ()) -> None:
    """Say what the ranks of a model do, or that it has nothing to compress.

    Args:
        how: What follows the model's name if it is compressed, such as ", sharded by FSDP2".
        left_alone: As in `tell_replaced`.
    """
    if attachment.is_retired:  # The user has been told why.
        return
    if attachment.has_collectives or workers() == 1:
        tell_replaced(name + how, attachment.ranks, left_alone, attachment.config, monitor=attachment.monitor)
    else:
        tell_one_host(name, str(attachment.adapter.info.name))


def tell_replaced(
    what: str,
    among: int,
    left_alone: Sequence[str],
    config: DecentConfig,
    running: DecentConfig | None = None,
    monitor: Monitor | None = None,
) -> None:
    """Record that decent-opt is active, and name what it has taken over as soon as the method has run.

    Args:
        what: The trainer, or the model and its optimizer.
        among: The number of ranks.
        left_alone: The models and optimizers that are not affected.
        config: The options of the run.
        running: With local steps, the options in force, which include those of a preset or a checkpoint.
        monitor: The model's. Without it, the first exchange of any model confirms the line.
    """
    debug("attach: %s trains on %d ranks", what, among)
    record_active()
    if among == 1:
        print_rank0(f"{what} trains unchanged, because there is only one process. Start several, as torchrun does.")
        return
    rest = [f"left alone: {', '.join(left_alone)}"] if left_alone else []
    name = "sparse" if config.has_sparse_method else (running or config).algorithm
    announcements.introduced_by_launcher(resolve_method(config).reason)
    if is_first_rank():
        line = announcements.with_details(f"{what}: {among} ranks {describe_method(name, config)}", *rest)
        is_printed = config.report and announcements.is_enabled()
        announcements.announce_when_counted(
            line if is_printed else None, name, None if monitor is None else monitor.report
        )


def describe_method(method: str, config: DecentConfig) -> str:
    """Return what the ranks do, as the predicate of a sentence, and a line with the options that are set."""
    action = _ACTIONS[method].format(bits=config.bits)
    if config.lossless:
        action = "average their gradients without quantization"
    described = set(PRESETS["sparse"]) if config.estimator == "cyclic" else set()  # by the report, in the same message
    names = sorted(config.model_fields_set - {"algorithm", "bits", "lossless", "report", *described})
    options = ", ".join(f"{name}={getattr(config, name)}" for name in names)
    return announcements.with_details(action, f"options: {options}") if options else action


def tell_one_host(model: str, framework: str) -> None:
    """Report that no collective of a model leaves its host, so that there is nothing to compress."""
    record_active()
    print_rank0(
        f"{model} trains with plain {framework}, because its data-parallel ranks are on one host. If their connection "
        "is slow, set host_size to the number of ranks that have a fast one."
    )


def tell_one_shard_group(model: str, framework: str) -> None:
    """Report that a model is sharded over all ranks, so that there is nothing to compress."""
    record_active()
    print_rank0(
        f"{model} trains with plain {framework}, because all ranks form one shard group. If their connection is slow, "
        "set a smaller shard_group_size."
    )


def tell_state_is_unsaved() -> None:
    """Say that the state of m/n blocks is lost in a resumed run."""
    print_rank0("this script's checkpoints omit the state of m/n blocks, so a resumed run is not bit-exact")
