"""Formulas for each method's GPU memory. `tests/theory/test_memory.py` compares them with real allocations.

If the model is sharded inside a host, each GPU holds only its share of all per-parameter state.
"""

from __future__ import annotations

from decent_opt.communication.groups import HOST_CHANNELS, NCCL_CHANNELS
from decent_opt.theory.time import BFLOAT16, BUCKET, Job

MOMENTS = {"adamw": 2, "sgd": 1, "muon": 1}  # optimizer state tensors per parameter; SGD is assumed to use momentum
LAYERS = 32  # assumed for every model; FSDP2 holds two unsharded layers at a time
ROUND = 25e6  # bytes of a round's bucket, `bucket_mb`
ZERO3_SUB_GROUP = 1e9  # the parameters that ZeRO-3 steps at once, `sub_group_size`
NCCL_BUFFER = 12 * 2**20  # bytes per peer and channel

# The peak bytes of the sharded collectives' buffers, as counted by `python -m benchmarks.gpu_cost sharded`.
STAGING = 0.52e9


def training(job: Job, sharded: bool, shard_state: bool = False) -> float:
    """Return the bytes per GPU of weights, gradients, optimizer state and activations.

    Args:
        sharded: Whether the job's engine shards the model over the GPUs of a host.
        shard_state: Whether they shard only the optimizer state.
    """
    if sharded and job.uses_megatron:
        return _with_megatron(job)
    if sharded:
        return _with_zero(job) if job.uses_zero else _with_fsdp2(job)
    state = moments(job) / (job.gpus_per_host if shard_state else 1)
    return job.weight_bytes + job.gradient_bytes + state + job.activations


def moments(job: Job) -> float:
    """Return the bytes of the whole optimizer's state. torch's moments have the parameters' dtype."""
    elements = MOMENTS[job.optimizer] * job.trained
    if job.optimizer == "muon":
        elements += job.trained - job.muon_parameters  # AdamW's second moment
    return elements if job.eight_bit else elements * job.gradient_bytes / job.trained


def _with_fsdp2(job: Job) -> float:
    share = 0.0 if job.offload else 1 / job.gpus_per_host
    gradients = share * job.gradient_bytes
    if job.reductions < job.accumulation:  # The shards replace the whole gradients during the last backward pass.
        gradients = max(gradients, job.scattered_bytes)
    return share * (job.weight_bytes + moments(job)) + gradients + unsharded_layers(job) + job.activations


def _with_zero(job: Job) -> float:
    share = 0.0 if job.offload else 1 / job.gpus_per_host
    state = share * (job.scattered_bytes + job.nbytes + moments(job))  # with float32 master weights
    # The step flattens the gradients and converts them to float32, after the activations have been freed.
    converted = job.scattered_bytes + job.nbytes
    if job.engine == "zero2":
        return job.gathered_bytes + state + max(job.activations, share * converted)
    in_step = min(share, ZERO3_SUB_GROUP / job.trained) * converted
    in_pass = job.activations + max(unsharded_layers(job), job.reused_bytes)
    return job.gathered_bytes / job.gpus_per_host + state + max(in_pass, in_step)


def _with_megatron(job: Job) -> float:
    masters = 0.0 if job.precision == "fp32" else job.nbytes
    return job.gathered_bytes + job.reduced_bytes + (masters + moments(job)) / job.gpus_per_host + job.activations


def staging(job: Job) -> float:
    """Return the bytes of the sharded collectives' buffers, including NCCL's."""
    return min(STAGING, 2 * job.gathered_bytes) + nccl_buffers(job.gpus_per_host)


def nccl_buffers(gpus_per_host: int) -> int:
    """Return the bytes of the sharded collectives' NCCL buffers, without NVLS and the communicators' fixed cost.

    Weights and gradients each have two communicators. The host's is a ring. The one between hosts connects with an
    all-reduce, whose tree gives a GPU up to two neighbors in its host. Buffers for the network are in host memory.
    """
    peers = gpus_per_host - 1
    return 2 * (min(peers, 1) * HOST_CHANNELS + min(peers, 2) * NCCL_CHANNELS) * NCCL_BUFFER


def unsharded_layers(job: Job) -> float:
    """Return the bytes of the two layers that FSDP holds in full at any time."""
    return 2 * job.gathered_bytes / LAYERS


def signs(held: float, neighbours: int) -> float:
    """Return the bytes of `cpd`: the public copy, the correction, its own and each neighbor's message, and a bucket.

    Args:
        held: The bytes of the parameters that the GPU holds.
    """
    return 2 * held + (1 + neighbours) * held / 32 + min(held, ROUND)


def parameters(held: float, neighbours: int, momentum: bool) -> float:
    """Return the bytes of blocking `pd`: buckets for sending, receiving and summing.

    With `momentum`, `LocalAdamW` adds the second moment's shape and two tensors for the outer momentum.
    """
    return (neighbours + 2) * min(held, ROUND) + (3 * held if momentum else 0)


def hidden(held: float, neighbours: int, parts: int) -> float:
    """Return the bytes of overlapped `pd`: a snapshot of one fragment of the parameters, and each neighbor's."""
    return (neighbours + 1) * held / parts + min(held / parts, ROUND)


def ddp_buckets(job: Job) -> float:
    """Return the bytes of the buckets into which DDP copies gradients, unless `gradient_as_bucket_view` is set."""
    return job.gradient_bytes


def quantized(held: float, share: float) -> float:
    """Return the scratch memory of the quantized all-reduce: two messages for one bucket. It keeps no state.

    Args:
        held: The bytes of the gradients that the GPU holds.
        share: The size of a message relative to its float32 gradients.
    """
    return 2 * share * min(held, BUCKET)


def public_weights(job: Job, shards: int) -> float:
    """Return the bytes of the residuals of `sparse`, and of its copy of the weights during the optimizer's step."""
    return (BFLOAT16 * job.trained + job.gradient_bytes) / shards


def gathered(job: Job, share: float) -> float:
    """Return the bytes of a DDP hook with error feedback: residuals, buckets, and all messages for one bucket."""
    return 2 * job.nbytes + job.workers * share * min(job.nbytes, BUCKET)
