"""Fingerprints tell other weights and data apart, and ignore how they are stored."""

from __future__ import annotations

import sys
import tracemalloc
from argparse import Namespace
from dataclasses import make_dataclass

import numpy as np
import pyarrow as pa
import pytest
import torch
from datasets import Dataset, concatenate_datasets
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor
from torch.utils.data import ConcatDataset, Subset, TensorDataset
from transformers import LlamaConfig

from decent_opt.integrations._internal.hugging_face.data_digest import data_digest, data_digest_of_0_6_0
from decent_opt.integrations._internal.hugging_face.fingerprints import (
    digest,
    is_same_sketch,
    sketch_weights,
)
from decent_opt.integrations._internal.hugging_face.job_record import _architecture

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


CONTAINERS = {
    "tensor": torch.tensor,
    "array": lambda rows: np.asfortranarray(rows, np.uint16),
    "TensorDataset": lambda rows: TensorDataset(torch.zeros(2), torch.tensor(rows)),
    "Subset": lambda rows: Subset(Dataset.from_dict({"input_ids": rows}), [1, 0]),
    "ConcatDataset": lambda rows: ConcatDataset([[row] for row in rows]),
    "dataclasses": lambda rows: [make_dataclass("Features", ["input_ids"])(row) for row in rows],
    "text with label_ids": lambda rows: Dataset.from_dict({"text": list(map(str, rows)), "label_ids": [[0], [1]]}),
    "tokens with labels as text": lambda rows: Dataset.from_list([ROWS[0] | {"label": str(row)} for row in rows]),
    "text beside bytes": lambda rows: Dataset.from_list([{"page": {"text": str(row), "scan": b"a"}} for row in rows]),
    "a field named binary": lambda rows: Dataset.from_list([{"labels": {"is_binary": row}} for row in rows]),
    "bytes": lambda rows: Dataset.from_dict({"text": [None, *map(bytes, rows)]}),
    "lists of bytes": lambda rows: Dataset.from_dict({"parts": [[bytes(row), b""] for row in rows]}),
    "chats": lambda rows: Dataset.from_list([{"messages": [{"content": str(row), "score": 0.5}]} for row in rows]),
}


@pytest.mark.parametrize("name", CONTAINERS)
def test_the_digest_reads_ordinary_datasets(name):
    first, same, other = (data_digest(CONTAINERS[name]([[1, 2], [3, last]]), uses_tokens=True) for last in (4, 4, 5))
    assert first == same != other


def test_the_digest_reads_a_range_of_indices():
    rows = TensorDataset(torch.arange(9))
    first, same, *others = (data_digest(Subset(rows, one), True) for one in (range(2), [0, 1], range(3), range(1, 3)))
    assert first == same and first not in others


@pytest.mark.parametrize("base", [TensorDataset, ConcatDataset, Subset])
def test_a_subclass_with_its_own_storage_counts_by_its_length(base):
    class Own(base):
        def __init__(self, length):
            self.length = length

        def __len__(self):
            return self.length

    assert data_digest(Own(2), uses_tokens=True) != data_digest(Own(3), uses_tokens=True)


def test_the_digest_does_not_copy_audio():
    samples = pa.ListArray.from_arrays(np.arange(65) * 2**16, np.zeros(2**22, np.float32))
    audio = pa.StructArray.from_arrays([samples, pa.array([16000] * 64)], ["array", "rate"])
    dataset = Dataset(pa.table({"audio": audio, "features": samples}), fingerprint="audio").shuffle(seed=0)
    data_digest(dataset.select([0]), uses_tokens=True)  # imports
    original = pa.default_memory_pool()
    pool = pa.proxy_memory_pool(original)
    pa.set_memory_pool(pool)
    tracemalloc.start()
    try:
        data_digest(dataset, uses_tokens=True)
        peak = tracemalloc.get_traced_memory()[1] + pool.max_memory()
    finally:
        tracemalloc.stop()
        pa.set_memory_pool(original)
    assert peak < samples.nbytes / 8


def test_only_the_declared_fields_of_a_config_describe_the_model():
    config = LlamaConfig(rms_norm_eps=1e-3, rank=1)
    config.local_rank = 1
    assert _architecture(config)["rms_norm_eps"] == 1e-3
    assert not {"rank", "local_rank"} & _architecture(config).keys()
    assert not _architecture(Namespace(rank=1))


@pytest.mark.skipif(sys.version_info < (3, 14), reason="Earlier versions evaluate annotations at once.")
def test_the_annotations_of_a_config_may_name_what_only_a_type_checker_imports():
    namespace = {"LlamaConfig": LlamaConfig, "__name__": __name__}
    source = "class Config(LlamaConfig):\n    taps: Sequence[int] = (1,)"
    exec(compile(source, "config.py", "exec", dont_inherit=True), namespace)
    assert _architecture(namespace["Config"](taps=(2,)))["taps"] == (2,)


def test_the_digest_ignores_storage_and_computed_floats():
    def digest(dataset, log_probability):
        return data_digest(dataset.add_column("ref_logps", [log_probability] * 2), uses_tokens=True)

    pieces = concatenate_datasets([Dataset.from_list([row]) for row in ROWS[::-1]]).select([1, 0])
    assert digest(pieces.with_format("torch"), -1.0) == digest(Dataset.from_list(ROWS), -1.001)


def test_the_digest_ignores_where_images_are_stored():
    def digest(image, caption):
        return data_digest(Dataset.from_list([{"page": {"image": image, "caption": caption}}]), uses_tokens=True)

    embedded = {"bytes": b"a", "path": "a.png"}
    assert digest(embedded, "a") == digest({"bytes": None, "path": "zip://a.png::/cache"}, "a") != digest(embedded, "b")


def test_tokens_that_contain_the_date_are_left_out():
    changes = [{}, {"input_ids": [9]}, {"text": "c"}]
    today, tomorrow, other = (data_digest(Dataset.from_list([ROWS[0] | one]), uses_tokens=False) for one in changes)
    assert today == tomorrow != other


def test_stored_fingerprints_never_change():
    assert sketch(WEIGHT)[:3] == [-12.4375, -22.078125, 29.796875]
    assert [data_digest(kind(ROWS), uses_tokens=True) for kind in (list, Dataset.from_list)] == [
        "checksum 371b5e025a7a (format 2)",
        "checksum e7ea72598428 (format 2)",
    ]
    assert [data_digest_of_0_6_0(kind(ROWS), uses_tokens=True) for kind in (list, Dataset.from_list)] == [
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
