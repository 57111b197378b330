"""Compare the start and the export of `scripts/pretrained.py` with those of its plain run."""

from __future__ import annotations

import torch
from safetensors.torch import load_file

from tests.helpers.differential import launch

ENGINES = ["ddp", "zero2", "zero3", "fsdp2"]
VARIANTS = ["equal", "other_file", "edited", "new_head", "tied", "lora"]


def check_pretrained(folder, scenarios, hosts, gpu=False):
    runs = {"plain": None, "ours": ["--config", "allreduce"]}
    plain, ours = (
        launch("pretrained.py", folder / name, ["train", *scenarios], options, hosts, fork=True, gpu=gpu)
        for name, options in runs.items()
    )
    for scenario in scenarios:
        for own, expected in zip(ours.results[scenario], plain.results[scenario], strict=True):
            assert all(map(_same_bits, own["initial"], expected["initial"])), scenario
            assert torch.equal(own["random"], expected["random"]), scenario

        if scenario.startswith("zero3") and "quantized" not in scenario:
            first_ranks = [local_rank == 0 for size in hosts for local_rank in range(size)]
            assert [own["has_read"] for own in ours.results[scenario]] == first_ranks

        result = ours.results[scenario][0]
        exports = {name: load_file(*(folder / name / "disk0" / scenario).glob("final/*.safetensors")) for name in runs}
        assert _layout(exports["ours"]) == _layout(exports["plain"]), scenario
        final = {name.replace(".default", ""): weight for name, weight in result["final"].items()}
        names = final.keys() & exports["ours"].keys()
        assert names
        assert all(_same_bits(final[name], exports["ours"][name]) for name in names), scenario

        # One copy of the model for each other host would be 16 bits. What remains is mostly a fixed overhead.
        per_bit = result["parameters"] * (len(hosts) - 1) / 8
        bits = {phase: result[phase] / per_bit for phase in ("start", "step 1", "step 2", "save", "export")}
        if scenario != "fsdp2-quantized":  # bitsandbytes writes its own state dict, which the cache cannot supply.
            assert bits["export"] < 5, (scenario, bits)
        if scenario.endswith(("equal", "tied", "lora")):
            assert plain.results[scenario][0]["start"] / per_bit >= 16
            assert bits["start"] < 3, (scenario, bits)
            assert bits["step 1"] < bits["step 2"] + 3, (scenario, bits)


def _same_bits(first, second):
    return torch.equal(first.view(torch.uint8), second.view(torch.uint8))


def _layout(weights):
    return {name: (weight.shape, weight.dtype) for name, weight in weights.items()}
