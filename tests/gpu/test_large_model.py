"""A model with 1.2B parameters trains, saves and resumes under each method. The emulated GPU gets a tiny one."""

from __future__ import annotations

import json
import os
import shutil

import pytest
import torch
from emulated_gpu.activation import is_active

from tests.helpers.differential import assert_resumed_exactly, launch
from tests.recipes.launching import ROOT

pytestmark = [pytest.mark.gpu, pytest.mark.long, pytest.mark.timeout(900)]

CASES = {
    "allreduce": ("ddp", {}),
    "allreduce-fsdp2": ("fsdp2", {}),
    "allreduce-zero3": ("zero3", {}),
    "sparse": ("ddp", {"tau": 0.5}),
    "sparse-fsdp2": ("fsdp2", {"tau": 0.5}),
    "cpd": ("ddp", {"period": 2}),
    "pd": ("ddp", {"period": 2}),
    "onebit": ("ddp", {}),
    "blocks": ("ddp", {}),
}


@pytest.mark.parametrize("case", CASES)
def test_a_large_model_trains_saves_and_resumes(case, tmp_path, monkeypatch, request):
    if not is_active() and torch.cuda.get_device_properties(0).total_memory < 75e9:
        pytest.skip("needs a GPU with 80 GB")
    monkeypatch.setenv("MODEL", "tiny" if is_active() else "1B")
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)
    request.addfinalizer(lambda: shutil.rmtree(tmp_path))  # pytest would keep the checkpoints of up to 30 GB.
    method = case.partition("-")[0]
    engine, options = CASES[case]
    flags = ["--config", json.dumps({"algorithm": method, **options})]

    trained = launch("cuda_llama.py", tmp_path, ["train", engine], flags, (1, 1), gpu=True)
    resumed = launch("cuda_llama.py", tmp_path, ["resume", engine], flags, (1, 1), gpu=True)
    first, second = trained.results[engine]
    assert first["losses"][-1] < first["losses"][0]
    assert engine != "ddp" or torch.equal(first["weights"], second["weights"])
    if method == "sparse":  # Checkpoints lack what is delayed, so only the first step after them is the same.
        saved = len(first["losses"]) // 2
        assert resumed.results[engine][0]["losses"][: saved + 1] == first["losses"][: saved + 1]
    else:
        assert_resumed_exactly(resumed, trained, engine)
