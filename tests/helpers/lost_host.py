"""Run `scripts/lost_host.py`, change its hosts' disks after step 4 of 6, and resume it in new processes."""

from __future__ import annotations

import json
import shutil

import pytest
import torch

from tests.helpers.differential import launch


def swap(job):
    for old, new in (("disk0", "spare"), ("disk1", "disk0"), ("spare", "disk1")):
        (job / old).rename(job / new)


def lose(host):
    return lambda job: shutil.rmtree(job / f"disk{host}")


class Jobs:
    """One uninterrupted job per engine."""

    def __init__(self, folder, engines, config, hosts=(1, 1), gpu=False):
        self.folder = folder
        self.config = config
        self.hosts = hosts
        self.gpu = gpu
        self.whole = self.run("train", engines).results

    def run(self, mode, scenarios):
        options = None if self.config is None else ["--config", json.dumps(self.config)]
        return launch("lost_host.py", self.folder, [mode, *scenarios], options, self.hosts, fork=True, gpu=self.gpu)

    def resume(self, changes):
        """Resume a copy of each job after each change, as the scenario ENGINE-CHANGE."""
        scenarios = {f"{engine}-{name}": (engine, change) for engine in self.whole for name, change in changes.items()}
        for scenario, (engine, change) in scenarios.items():
            shutil.copytree(self.folder / engine, self.folder / scenario, ignore=shutil.ignore_patterns("checkpoint-6"))
            change(self.folder / scenario)
        return self.run("resume", sorted(scenarios))

    def assert_exact(self, run, scenario, step=4):
        for own, whole in zip(run.results[scenario], self.whole[scenario.split("-")[0]], strict=True):
            assert own.get("first_step") == step, (scenario, own)
            assert torch.equal(own["weights"], whole["weights"]), scenario

    def assert_continued(self, run, scenario, step=4):
        """Check that the job has the saved bf16 weights, its data and its schedule, and that it goes on learning."""
        whole = self.whole[scenario.split("-")[0]][0]
        saved = whole["saved"][step]
        # Under DeepSpeed, the uninterrupted replicas of `cpd` continue from their own weights, not from the average.
        tolerance = 1e-2 if "zero" in scenario and "period" in (self.config or {}) else 1e-3
        for own in run.results[scenario]:
            assert own.get("first_step") == step, (scenario, own)
            assert torch.equal(own["initial"].bfloat16(), saved.bfloat16()), scenario
            assert torch.equal(own["weights"], run.results[scenario][0]["weights"]), scenario
            assert torch.equal(own["frozen"], whole["frozen"]), scenario
            assert own["rates"].items() <= whole["rates"].items(), scenario
            if len(run.results[scenario]) == len(self.whole[scenario.split("-")[0]]):
                assert own["losses"][step + 1] == pytest.approx(whole["losses"][step + 1], rel=tolerance), scenario
            if "algorithm" in (self.config or {}):  # With `sparse`, the uninterrupted job takes back its look-ahead.
                assert not torch.equal(own["weights"], own["initial"]), scenario
            else:
                assert torch.cosine_similarity(own["weights"] - saved, whole["weights"] - saved, 0) > 0.1, scenario
