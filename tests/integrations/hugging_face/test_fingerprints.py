"""Fingerprints tell other weights and data apart, and ignore how they are stored."""

from __future__ import annotations

import pytest
import torch
from datasets import Dataset, concatenate_datasets
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor

from decent_opt.integrations._internal.hugging_face.fingerprints import (
    data_digest,
    digest,
    is_same_sketch,
    sketch_weights,
)

CPU = torch.device("cpu")
WEIGHT = (torch.arange(101 * 99).view(101, 99) ** 2 % 251 - 125) / 128
ROWS = [{"input_ids": [1, 2, 3], "text": "a"}, {"input_ids": [4], "text": "b"}]


def sketch(weight):
    return sketch_weights({"weight": weight}, CPU, reads_whole=True).sum(0).tolist()


def sketch_of_shard(rank):
    return sketch(distribute_tensor(WEIGHT, init_device_mesh("cpu", (2,)), [Shard(0)]))


def test_the_sketch_ignores_sharding_and_the_dtype(ranks):
    assert is_same_sketch(sketch(WEIGHT), torch.tensor(ranks.run(sketch_of_shard, 2)).mean(0).tolist())
    assert sketch(WEIGHT / 3) == sketch((WEIGHT / 3).bfloat16())


def test_the_sketch_detects_other_weights():
    one_value = WEIGHT.clone()
    one_value[-1, -1] += 0.05
    for other in (one_value, WEIGHT.T, WEIGHT.roll(1, 0), -WEIGHT, WEIGHT * 1.01):
        assert not is_same_sketch(sketch(WEIGHT), sketch(other))


@pytest.mark.parametrize("kind", [list, Dataset.from_list])
def test_the_digest_detects_other_tokens(kind):
    other_boundary = [{"input_ids": [1, 2], "text": "a"}, {"input_ids": [3, 4], "text": "b"}]
    variants = [ROWS, ROWS[::-1], ROWS[:1], other_boundary, [ROWS[0], ROWS[1] | {"input_ids": [5]}]]
    assert len({data_digest(kind(rows), uses_tokens=True) for rows in variants}) == len(variants)


def test_the_digest_ignores_storage_and_computed_floats():
    def digest(dataset, log_probability):
        return data_digest(dataset.add_column("ref_logps", [log_probability] * 2), uses_tokens=True)

    pieces = concatenate_datasets([Dataset.from_list([row]) for row in ROWS[::-1]]).select([1, 0])
    assert digest(pieces.with_format("torch"), -1.0) == digest(Dataset.from_list(ROWS), -1.001)


def test_tokens_that_contain_the_date_are_left_out():
    changes = [{}, {"input_ids": [9]}, {"text": "c"}]
    today, tomorrow, other = (data_digest(Dataset.from_list([ROWS[0] | one]), uses_tokens=False) for one in changes)
    assert today == tomorrow != other


def test_stored_fingerprints_never_change():
    assert sketch(WEIGHT)[:3] == [-12.4375, -22.078125, 29.796875]
    assert [data_digest(kind(ROWS), uses_tokens=True) for kind in (list, Dataset.from_list)] == [
        "checksum 0f268b8eac12",
        "checksum 19ff88a86c2b",
    ]


def test_only_the_paths_of_a_dataset_s_files_are_left_out(tmp_path):
    folder, first, second = (tmp_path / name for name in ("data", "first.png", "second.png"))

    def digests():
        return digest({str(first): 0, str(folder): 1}), data_digest([{"answer": str(folder)}], uses_tokens=True)

    without_files = digests()
    folder.mkdir()
    first.touch()
    second.touch()
    assert digests() == without_files
    assert len({data_digest([{"image": str(path)}], uses_tokens=True) for path in (first, second)}) == 1
