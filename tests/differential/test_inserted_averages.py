"""Jobs with `cpd` or `onebit` send no uncompressed model, and their replicas are bit-identical after each average."""

import json
from importlib.metadata import version

import pytest
import torch

from tests.helpers.inserted_averages import check_averages
from tests.helpers.lost_host import Jobs, lose

pytestmark = [
    pytest.mark.timeout(1200),
    pytest.mark.skipif(version("transformers").startswith("4."), reason="Its Trainer cannot shard on CPUs."),
]
long = pytest.mark.long
ENGINES = ["ddp", "fsdp2", "zero2", "zero3"]


@pytest.mark.parametrize(
    ("method", "hosts"),
    [("cpd", (1, 1)), pytest.param("cpd", (2, 2), marks=long), pytest.param("onebit", (1, 1), marks=long)],
)
def test_compressed_averages_in_own_loops(tmp_path, method, hosts):
    check_averages(tmp_path, method, ENGINES, hosts)


@long
@pytest.mark.parametrize(("method", "bits_per_step"), [("cpd", 0.2), ("onebit", 3)])
def test_a_trainer_evaluates_saves_and_recovers(tmp_path, monkeypatch, method, bits_per_step):
    monkeypatch.setenv("SHAPE", json.dumps({"hidden_size": 256, "intermediate_size": 511}))
    monkeypatch.setenv("OPTIONS", json.dumps({"eval_strategy": "steps", "eval_steps": 3, "learning_rate": 1e-4}))
    jobs = Jobs(tmp_path, ENGINES, {"algorithm": method, "period": 8 if method == "cpd" else 1, "recovery": True})
    run = jobs.resume({"same": lambda job: None, "lose0": lose(0)})
    for engine, (first, second) in jobs.whole.items():
        assert all(torch.equal(first["saved"][step], second["saved"][step]) for step in (2, 4, 6)), engine
        jobs.assert_exact(run, f"{engine}-same")
        jobs.assert_continued(run, f"{engine}-lose0")
    bits = {name: 4 * own["sent"] / len(own["weights"]) for name, (own, _) in (jobs.whole | run.results).items()}
    for name in bits:
        averages, steps = (4, 6) if name in ENGINES else (1, 2)
        most = 6 if name.endswith("lose0") else 5.2  # The manual promises at most 6 bits.
        assert 3 * averages < bits[name] < most * averages + bits_per_step * steps, bits
