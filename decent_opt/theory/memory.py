"""How many bytes a GPU holds, from what the code allocates; `tests/theory/test_memory.py` compares them with it.

Of a model that lies in shards on the GPUs of a host each holds its part of all that belongs to parameters.
"""

from __future__ import annotations

from decent_opt.theory.time import BUCKET, Job

MOMENTS = {"adamw": 2, "sgd": 1}  # tensors per parameter that the optimizer keeps; SGD with momentum
LAYERS = 32  # of a model: FSDP2 holds two whole ones at a time
ROUND = 25e6  # bytes of a round's bucket, `bucket_mb`
SPARSE_BITS = 0.202  # per element, of `compression.ArgMax`


def training(job: Job, sharded: bool, shard_state: bool = False) -> float:
    """Return the bytes per GPU of weights, gradients, optimizer state and activations.

    Args:
        sharded: Whether the GPUs of a host shard everything but the activations.
        shard_state: Whether they shard only the optimizer state.
    """
    moment = job.trained if job.eight_bit else job.gradient_bytes  # torch's moments have the parameters' dtype
    state = MOMENTS[job.optimizer] * moment / (job.gpus_per_host if shard_state else 1)
    held = job.weight_bytes + job.gradient_bytes + state
    if sharded:
        return held / job.gpus_per_host + unsharded_layers(job) + job.activations
    return held + job.activations


def unsharded_layers(job: Job) -> float:
    """Return the bytes of the two layers that FSDP holds in full at any time."""
    return 2 * job.gathered_bytes / LAYERS


def signs(held: float, neighbours: int) -> float:
    """The public copy, the pull, a message out and one in from each neighbour, and room for a bucket.

    Args:
        held: bytes of the parameters that the GPU holds.
    """
    return 2 * held + (1 + neighbours) * held / 32 + min(held, ROUND)


def common(held: float, workers: int, adam: bool) -> float:
    """The common model, two messages and room for a bucket.

    For the n-th of the parameters that it owns a worker keeps what it owes. Two workers owe nothing.
    """
    owned = held / workers
    return held + (workers > 2) * owned + 2 * held / 32 * sign_bits(adam) + min(owned, ROUND)


def with_drift(held: float, workers: int) -> float:
    """As `common` without second moments, and SGD's drift."""
    return common(held, workers, adam=False) + held


def with_momentum(held: float, workers: int) -> float:
    """As `common` without second moments. An owner keeps its momentum, and what it owes also in a pair."""
    return common(held, workers, adam=False) + (1 + (workers == 2)) * held / workers


def sign_bits(adam: bool) -> float:
    """Per element with a common model: a sign, a scale for 256 and, with Adam, a 64th of v in 8 bits."""
    return 1.25 if adam else 1.125


def sparse(held: float, workers: int) -> float:
    """As `common` without second moments, and with shorter messages."""
    return common(held, workers, adam=False) - 2 * held / 32 * (1.125 - SPARSE_BITS)


def parameters(held: float, neighbours: int, momentum: bool) -> float:
    """Buckets out, in and for the sum; with `LocalAdamW` the second moment's shape and outer momentum's two tensors."""
    return (neighbours + 2) * min(held, ROUND) + (3 * held if momentum else 0)


def hidden(held: float, neighbours: int, parts: int) -> float:
    """A part of the parameters as it was, and the neighbours'."""
    return (neighbours + 1) * held / parts + min(held / parts, ROUND)


def ddp_buckets(job: Job) -> float:
    """DDP copies gradients into buckets of its own, unless `gradient_as_bucket_view` is set."""
    return job.gradient_bytes


def quantized(held: float, share: float) -> float:
    """Return the scratch memory of the quantized all-reduce: two messages for one bucket. It keeps no state.

    Args:
        held: The bytes of the gradients that the GPU holds.
        share: The size of a message relative to its float32 gradients.
    """
    return 2 * share * min(held, BUCKET)


def gathered(job: Job, share: float) -> float:
    """A DDP hook with error feedback: residuals, buckets, and all workers' messages about one of them."""
    return 2 * job.nbytes + job.workers * share * min(job.nbytes, BUCKET)
