"""The planner is never below the measured peaks of a step, an evaluation, a save and a resume, nor 15% above them."""

from unittest import mock

import pytest

from decent_opt.planner import memory
from decent_opt.planner.job import Job
from decent_opt.planner.methods import Layout, Method
from decent_opt.planner.plan import memory_per_gpu, memory_per_host
from tests.helpers.differential import launch

pytestmark = pytest.mark.emulated

LAYERS = 32
WIDTHS = (256, 816)  # 2.1 and 21.3 million parameters
SMALL_TENSORS = 2**16  # bytes per GPU of activations and counters, which the planner does not know
PYTHON_OBJECTS = 2**21  # bytes per rank, such as a checkpoint's metadata
PRECISIONS = {"fp32": "fp32", "mixed": "bf16-mixed", "bf16": "bf16"}


def assert_planned(planned, measured, uncounted):
    assert measured - uncounted <= planned <= 1.15 * measured, planned / measured


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("case", "gpus"),
    [
        ("own-ddp-fp32", 2),
        ("own-ddp-bf16", 2),
        ("own-fsdp2-fp32", 2),
        ("trainer-ddp-mixed", 1),
        ("trainer-ddp-bf16", 1),
        ("trainer-fsdp2-mixed", 2),
    ],
)
def test_the_planner_covers_the_peaks_of_cpd(tmp_path, case, gpus):
    loop, engine, precision = case.split("-")
    names = [f"{case}-{width}" for width in (32, *WIDTHS)]  # The first one loads all modules.
    options = ["--config", "cpd"] if loop == "trainer" else None
    runs = [launch("memory_peaks.py", tmp_path, [mode, *names], options, (gpus, gpus)) for mode in ("train", "resume")]
    method = Method("cpd", Layout.HOST_SHARDS if engine == "fsdp2" else Layout.REPLICATED)
    for width in WIDTHS:
        job = Job(2 * gpus, LAYERS * width**2, 1.0, gpus, trainer=loop == "trainer", precision=PRECISIONS[precision])
        ranks = [{**a, **b} for a, b in zip(*(run.results[f"{case}-{width}"] for run in runs), strict=True)]
        on_gpu = {phase: max(rank[phase][0] for rank in ranks) for phase in ranks[0]}
        on_host = {phase: sum(rank[phase][1] for rank in ranks[:gpus]) for phase in ranks[0]}
        assert on_gpu.keys() >= {"first step", "later steps", "evaluation", "save", "resume"}
        assert_planned(memory_per_gpu(job, method), max(on_gpu.values()), SMALL_TENSORS)
        assert_planned(memory_per_host(job, method), max(on_host.values()), gpus * PYTHON_OBJECTS)

        # Scratch memory is most of these small models' peaks, but no more than 1 GB of a large one's.
        with mock.patch.multiple(memory, TIMING_SCRATCH=0, AVERAGE_SCRATCH=0, ROUND=0):
            assert_planned(memory_per_gpu(job, method), max(on_gpu["first step"], on_gpu["resume"]), SMALL_TENSORS)
        # A rank holds three tensors at most. Before that, Accelerate reads FSDP2's weights into host memory.
        by_accelerate = job.weight_bytes if case.startswith("trainer-fsdp2") else 0
        assert on_host["resume"] < gpus * (3 * 4 * width**2 + PYTHON_OBJECTS) + by_accelerate


@pytest.mark.long
def test_the_planner_covers_the_peak_of_plain_ddp(tmp_path):
    cases = {"plain-ddp-fp32-256": {}, "plain-ddp-accumulated-256": {"precision": "bf16-mixed", "accumulation": 2}}
    run = launch("memory_peaks.py", tmp_path, ["train", *cases], None, (1, 1))
    for name, options in cases.items():
        job = Job(2, LAYERS * 256**2, 1.0, trainer=bool(options), **options)  # The Trainer's AdamW is fused too.
        peak = max(on_gpu for on_gpu, _ in run.results[name][0].values())
        assert_planned(memory_per_gpu(job, Method("plain", Layout.REPLICATED)), peak, SMALL_TENSORS)
