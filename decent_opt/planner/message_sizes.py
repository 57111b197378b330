"""The sizes of quantized gradients, of weight differences and of Muon's gather.

If a model is sharded over n hosts, each host sends per optimizer step and trained parameter

    (n - 1) / n (gradient bits + weight bits + 32 / n with Muon)

Replicas send 2 (n - 1) / n gradient bits, to which `sparse` adds the bits of its low-rank factors.

`tests/planner/test_message_sizes.py` compares the formulas with what the collectives send.
"""

from __future__ import annotations

import math

import numpy as np

from decent_opt.compression.tiles import TILE, Matrix
from decent_opt.config.shares import rank_of
from decent_opt.planner.job import BFLOAT16, Job
from decent_opt.planner.workload import ModelShape

SCALE_BITS = 0.127  # per element of a 256 x 256 tile: 16 bits for each row and each column, and 16 bytes for the seed
MEAN_ROWS = 1.4  # in hidden sizes: the harmonic mean over the parameters of a layer with a gated MLP of 8/3

# As in `sparse/`: the flags that travel with a matrix's factors, and its most elements.
FLAGS = 4
BAND_ELEMENTS = 2**25

# The lossless codec's bits per bfloat16 weight, measured on normally distributed weights and updates. Without float32
# master weights, small updates are rounded away.
RELATIVE_UPDATES = (1e-6, 3e-6, 1e-5, 3e-5, 1e-4, 3e-4, 1e-3, 3e-3, 1e-2, 3e-2, 0.1, 0.3, 1.0)
BITS_WITH_MASTERS = (0.025, 0.046, 0.103, 0.217, 0.489, 0.958, 1.85, 3.02, 5.07, 7.61, 11.0, 14.6, 16.0)
BITS_WITHOUT_MASTERS = (0.010, 0.021, 0.043, 0.096, 0.253, 0.611, 1.54, 2.91, 5.05, 7.61, 11.0, 14.6, 16.0)

UPDATE_RMS = 0.25  # relative to AdamW's learning rate; 0.2 to 0.3 when fine-tuning a block of SmolLM2-135M
BETA1 = 0.9
FINE_TUNING_RATE = 2e-5
PRETRAINING_RATE = 3e-4  # also assumed for LoRA

# What leaves a host per parameter when torch's Muon multiplies DTensors: the smaller figure in
# benchmarks/MEASUREMENTS.md. It depends on the shapes, and grows with the mesh.
PLAIN_MUON_BITS = 73


def gradient_bits(job: Job, bits: int, shards: int, slices: int = 1) -> float:
    """Return the bits per element of quantized gradients with their scales, of which thin shards have many.

    Args:
        shards: The number of ranks that shard a replica.
        slices: The number of steps in which a matrix is sent. The result is per step.
    """
    parts = 1 if job.replicates_weights else shards  # Those cut the flattened model, and the others each matrix's rows.
    if not job.lora_rank:
        if job.width > 0 and parts > 1:
            return _matrix_bits(MEAN_ROWS * job.width / parts, job.width, bits, slices)
        return (bits + SCALE_BITS) / slices
    down = _matrix_bits(job.lora_rank / parts, job.width, bits, slices)
    up = _matrix_bits(job.width / parts, job.lora_rank, bits, slices)
    return (down + up) / 2


def replica_bits(job: Job, bits: int, shards: int, slices: int, max_rank: int) -> tuple[float, float]:
    """Return the bits per element and step of `sparse` on replicas: those that a step waits for, and the late ones.

    Each shard of a matrix has factors of its own. Vectors are not counted.
    """
    parts = 1 if job.replicates_weights else shards
    width = job.width or ModelShape.typical(job.parameters).width
    shapes = [(job.lora_rank, width), (width, job.lora_rank)] if job.lora_rank else [(MEAN_ROWS * width, width)]
    fresh = 0.0
    late = 0.0
    for all_rows, columns in shapes:
        rows = all_rows / parts
        rows /= math.ceil(rows * columns / BAND_ELEMENTS)
        if slices > 1 and (rank := min(max_rank, rank_of(rows, columns))):
            fresh += 16 * (rank * (rows + columns) + FLAGS) / (rows * columns)
            late += _matrix_bits(rows, columns, bits, slices)
        else:
            fresh += _matrix_bits(rows, columns, bits, 1)
    return fresh / len(shapes), late / len(shapes)


def _matrix_bits(rows: float, columns: float, bits: int, slices: int) -> float:
    if slices > 1:
        if not Matrix(0, int(rows / slices), int(columns)).quantized:
            return _matrix_bits(rows, columns, bits, slices // 2)
        return _matrix_bits(rows / slices, columns, bits, 1) / slices
    rows /= math.ceil(rows / TILE)
    columns /= math.ceil(columns / TILE)
    return min(16.0, bits + (16 * (rows + columns) + 128) / (rows * columns))


def learning_rate(job: Job) -> float:
    """Return the job's learning rate, or a typical one if it is unknown."""
    if job.learning_rate is not None:
        return job.learning_rate
    return FINE_TUNING_RATE if job.pretrained and not job.adapters else PRETRAINING_RATE


def relative_rate(job: Job) -> float:
    """Return the learning rate relative to the weights, as `cpd` and `sparse` measure it. SGD's counts as high."""
    if job.optimizer == "sgd":
        return math.inf
    # Frozen weights count only for their own adapters, and the embeddings have none.
    share = min(1.0, job.adapters / max(1.0, job.parameters - job.embeddings)) if job.adapters else 1.0
    return learning_rate(job) / job.weight_rms * math.sqrt(share)


def weight_bits(job: Job, share: float = 1.0) -> float:
    """Return the bits per trained weight of one step's differences, of which `share` are sent."""
    if job.precision == "fp32":
        return 32.0
    step = max(1.0, job.steps / 2)  # the middle of the run
    # Adam's first moment averages fewer noisy gradients in the first steps, so these updates are larger.
    early = math.sqrt((1 + BETA1**step) / (1 - BETA1**step))
    update = early * UPDATE_RMS * learning_rate(job)
    if not job.lora_rank:
        return difference_bits(update / job.weight_rms, has_masters=not job.trains_in_bf16, share=share)
    # PEFT draws A uniformly within 1 / sqrt(width). B starts at zero, and a random walk takes it to about
    # sqrt(t) times the learning rate after t steps.
    spread = learning_rate(job) * math.sqrt(step)
    sizes = math.hypot(1 / math.sqrt(3 * job.width), spread), spread
    return sum(difference_bits(update / size, has_masters=True, share=share) for size in sizes) / 2


def difference_bits(relative_update: float, has_masters: bool, share: float = 1.0) -> float:
    """Interpolate the measured bits per weight for this ratio of the update's RMS to the weights'."""
    if share < 1:  # A fit to `weight_share` with AdamW, which is about 50% too high for updates near 1e-4.
        fitted = (2.65 + 0.52 * math.log10(max(relative_update, 1e-4))) * (share / 0.1) ** 0.7
        return min(difference_bits(relative_update, has_masters), fitted)
    bits = BITS_WITH_MASTERS if has_masters else BITS_WITHOUT_MASTERS
    return interpolated(relative_update, dict(zip(RELATIVE_UPDATES, bits, strict=True)))


def interpolated(x: float, points: dict[int, float] | dict[float, float]) -> float:
    """Interpolate between ascending points on logarithmic axes. Outside of them, return the nearest one's value."""
    return math.exp(np.interp(math.log(max(x, min(points))), np.log(list(points)), np.log(list(points.values()))))


def to_other_hosts(job: Job, bits: float) -> float:
    """Return the bytes that leave a host if each shard crosses to each other host once, at `bits` per element."""
    return (job.hosts - 1) / job.hosts * job.trained * bits / 8


def muon_gather(job: Job) -> float:
    """Return the bytes that leave a host for Muon's updates, if the model is sharded over all hosts.

    Each shard goes to the one rank that orthogonalizes its matrix, and the result comes back.
    """
    return 2 * (job.hosts - 1) / job.hosts**2 * BFLOAT16 * job.muon_parameters
