"""Formulas for each method's GPU memory. `tests/gpu/test_memory.py` compares them with real allocations.

If the model is sharded inside a host, each GPU holds only its share of all per-parameter state.
"""

from __future__ import annotations

from decent_opt.communication.groups import HOST_CHANNELS, NCCL_CHANNELS
from decent_opt.planner.job import BFLOAT16, BUCKET, FLOAT32, Job

MOMENTS = {"adamw": 2, "sgd": 1, "muon": 1}  # optimizer state tensors per parameter; SGD is assumed to use momentum
LAYERS = 32  # assumed for every model; FSDP2 holds two unsharded layers at a time
ROUND = 25e6  # bytes of a round's bucket, `bucket_mb`
ZERO3_SUB_GROUP = 1e9  # the parameters that ZeRO-3 steps at once, `sub_group_size`
MOST_NEIGHBORS = 4  # of `topology="auto"`
NCCL_BUFFER = 12 * 2**20  # bytes per peer and channel

# The peak bytes of the sharded collectives' buffers, counted for 8B and 70B. With 1B, an H200 needed 0.41 GB.
STAGING = 0.52e9

# The scratch memory of `cpd` in bytes per element, counted on the emulated GPU. Triton's kernels for signs need less.
TIMING_SCRATCH, TIMED_ELEMENTS = 32, 2**24  # `local_steps/cpd/codec_time.py`
AVERAGE_SCRATCH, AVERAGE_BUCKET = 120, 2**24  # `compressed_average.py`, whose bucket has this many bytes


def training(job: Job, sharded: bool, scratch: float = 0.0) -> float:
    """Return the peak bytes per GPU of weights, gradients, optimizer state, activations and the step's temporaries.

    Args:
        sharded: Whether the job's engine shards the model over the GPUs of a host.
        scratch: Further bytes that are needed only while there are no activations.
    """
    if sharded and job.uses_megatron:
        return _with_megatron(job)
    if sharded:
        return _with_zero(job) + scratch if job.uses_zero else _with_fsdp2(job, scratch)
    in_pass = job.activations
    if job.accumulation > 1:  # A layer's new gradients and autocast's weights are added to the earlier gradients.
        in_pass += job.gradient_bytes / LAYERS + BFLOAT16 * job.trained * (job.precision == "bf16-mixed")
    temporary = max(in_pass, _square_roots(job), scratch)
    return (1 + job.has_reference) * job.weight_bytes + job.gradient_bytes + moments(job) + temporary


def moments(job: Job) -> float:
    """Return the bytes of the whole optimizer's state. torch's moments have the parameters' dtype."""
    elements = MOMENTS[job.optimizer] * job.trained
    if job.optimizer == "muon":
        elements += job.trained - job.muon_parameters  # AdamW's second moment
    return elements if job.eight_bit else elements * job.gradient_bytes / job.trained


def _square_roots(job: Job) -> float:
    """Return the bytes that torch's default `foreach` AdamW allocates in its step. The Trainer's default is fused."""
    return job.gradient_bytes if job.optimizer == "adamw" and not (job.trainer or job.eight_bit) else 0.0


def _with_fsdp2(job: Job, scratch: float) -> float:
    share = 0.0 if job.offload else 1 / job.gpus_per_host
    gradients = share * job.gradient_bytes
    if job.reductions < job.accumulation:  # The shards replace the whole gradients during the last backward pass.
        gradients = max(gradients, job.scattered_bytes)
    in_pass = gradients + unsharded_layers(job) + job.activations
    if job.has_reference:  # TRL shards it as one unit, which FSDP2 gathers into a buffer and then copies out.
        in_pass += min(job.gpus_per_host, 2) * job.gathered_bytes
    in_step = share * job.gradient_bytes + max(share * _square_roots(job), scratch)
    return share * ((1 + job.has_reference) * job.weight_bytes + moments(job)) + max(in_pass, in_step)


def _with_zero(job: Job) -> float:
    share = 0.0 if job.offload else 1 / job.gpus_per_host
    state = share * (job.scattered_bytes + job.nbytes + moments(job))  # with float32 master weights
    # The step flattens the gradients and converts them to float32, after the activations have been freed.
    converted = job.scattered_bytes + job.nbytes
    weights = (1 + job.has_reference) * job.gathered_bytes
    if job.engine == "zero2":
        return weights + state + max(job.activations, share * converted)
    in_step = min(share, ZERO3_SUB_GROUP / job.trained) * converted
    in_pass = job.activations + max(unsharded_layers(job), job.reused_bytes)
    return weights / job.gpus_per_host + state + max(in_pass, in_step)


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


def with_cpd(job: Job, sharded: bool) -> float:
    """Return the peak bytes per GPU of training, evaluating, saving and resuming with `cpd`, which frees DDP's buckets.

    A resume adds nothing to it, because it reads the weights into the room of the gradients.
    """
    held = job.trained / (job.gpus_per_host if sharded else 1)
    itemsize = job.gradient_bytes / job.trained
    # The activations are gone when `period="auto"` times the codec, and in an average, so are the gradients.
    timing = TIMING_SCRATCH * min(held, TIMED_ELEMENTS)
    average = AVERAGE_SCRATCH * min(held / 4, AVERAGE_BUCKET / itemsize) - itemsize * held
    return cpd_state(job, held) + training(job, sharded, max(timing, average))


def cpd_state(job: Job, held: float) -> float:
    """Return the bytes that `cpd` keeps on a GPU with this many parameters."""
    tensors = 3 if job.trains_in_bf16 else 2  # the public copy, the consensus term, and the remainder of a bfloat16
    return tensors * FLOAT32 * held + cpd_messages(job, held) + min(FLOAT32 * held, ROUND)


def cpd_messages(job: Job, held: float) -> float:
    """Return the bytes of the signs that a GPU with this many parameters sends and receives in a round."""
    return (1 + min(job.hosts - 1, MOST_NEIGHBORS)) * held / 8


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


def fresh_and_late(job: Job, held: float, slices: int) -> float:
    """Return the bytes of `sparse` on a replica's GPU with this many parameters: the carry, `late`, and slices."""
    in_flight = (1 if job.hosts == 2 else 2) * held / slices
    return BFLOAT16 * (2 * held + in_flight) + 2 * in_flight * 2 / 8  # with two messages at 2 bits


def public_weights(job: Job, shards: int) -> float:
    """Return the bytes of a sharded model's residuals under `sparse`, and of its weights' copy during a step."""
    return (BFLOAT16 * job.trained + job.gradient_bytes) / shards
