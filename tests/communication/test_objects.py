"""Messages between ranks keep their values, and reading them runs no code."""

from __future__ import annotations

import io
import pickle
import re
from collections import Counter, OrderedDict, defaultdict
from contextlib import closing
from dataclasses import dataclass
from enum import Flag
from http import HTTPStatus
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch
from torch.distributed.checkpoint.metadata import MetadataIndex

import decent_opt
from decent_opt.checkpoint.history import Launch, Save
from decent_opt.checkpoint.layout import PartMetadata
from decent_opt.checkpoint.manifest import Manifest
from decent_opt.communication import connect, gather, objects
from decent_opt.communication.objects import decode, encode, sendable
from decent_opt.config.method import SavedMethod
from decent_opt.errors import ConfigError


class Calls:
    """Pickles as a call of a function."""

    def __init__(self, function, *args):
        self.call = function, args

    def __reduce__(self):
        return self.call


@dataclass
class Foreign:
    value: int = 0


class Mode(Flag):
    A = 1
    B = 2


class Scalar(torch.Tensor):
    pass


VALUES = [
    (None, True, 2**70, 0.1, 1j, "a", b"b", bytearray(2), {1}, frozenset({2}), {(1, 2): [3]}),
    (torch.bfloat16, torch.Size([2, 3]), torch.device("cuda", 1), Path("a/b"), HTTPStatus.OK),
    (np.float64(0.1), np.float32(2), np.int64(3), np.bool_(True), np.arange(3)),
    (OrderedDict(a=1), Counter("aab")),
    (torch.ones(2, dtype=torch.bfloat16), torch.empty(3, device="meta"), torch.eye(2).to_sparse(), torch.zeros(0)),
    Save(4, Launch(id="a", run="b", job={"seed": 1})),
    SavedMethod({"algorithm": "pd", "period": 4}),
    PartMetadata(**dict.fromkeys(PartMetadata.__dataclass_fields__, torch.ones(1))),
    Manifest(run="a", time=1.0, options={}, disks=[([0], {"file": 1})]),
    {MetadataIndex("weight", [0, 1], 2): b"entry"},
]


@pytest.mark.parametrize("value", VALUES, ids=range(len(VALUES)))
def test_values_arrive_as_with_pickle(value):
    assert repr(decode(encode(value) + bytes(9))) == repr(pickle.loads(pickle.dumps(value)))


def test_subclasses_of_plain_types_arrive_as_those():
    version, counts = decode(encode([torch.__version__, defaultdict(int, a=1)]))
    assert (type(version), version, type(counts), counts) == (str, str(torch.__version__), dict, {"a": 1})


def test_unusual_hyperparameters_are_sent_or_left_out():
    entries = {"flags": re.I | re.M, "mode": Mode.A | Mode.B, "lr": torch.ones(1).as_subclass(Scalar)}
    assert decode(encode(sendable(entries))) == {"flags": re.I | re.M}


def saved(save, value):
    save(stream := io.BytesIO(), value)
    return stream.getvalue()


def test_no_message_runs_code(tmp_path):
    creates_file = Calls(Path.touch, tmp_path / "created")
    messages = [
        creates_file,
        Calls(objects._build, "tensor", saved(lambda file, value: torch.save(value, file), creates_file)),
        Calls(objects._build, "tensor", saved(lambda file, value: torch.save(value, file), OrderedDict)),
        Calls(objects._build, "numpy", saved(np.save, np.array([creates_file])), False),
        Calls(objects._build, "record", "logging", "FileHandler", (str(tmp_path / "created"),)),
        Calls(objects._build, "record", __name__, "Foreign", {"value": 1}),
    ]
    for message in messages:
        with pytest.raises((pickle.UnpicklingError, ValueError)):
            decode(pickle.dumps(message))
    assert not list(tmp_path.iterdir())


def test_only_sendable_entries_are_kept():
    assert sendable({"lr": 0.1, "schedule": lambda: 0, "rule": [Foreign()]}) == {"lr": 0.1}


def exchange_in_all_ways(rank, file):
    with closing(connect()) as transport:
        for exchange in (transport.gather, gather.gather_in_group):
            assert exchange("a" * 2000 * rank) == ["", "a" * 2000]
        assert gather.broadcast_in_world("a" * 2000 * rank, 1) == "a" * 2000

        def with_code(item):
            return pickle.dumps(Calls(Path.touch, file)) if item == "code" else encode(item)

        for exchange in (transport.gather, gather.gather_in_group, lambda item: gather.broadcast_in_world(item, 1)):
            with pytest.raises(ConfigError, match=r"must consist of numbers, .* got a .*Foreign"):
                exchange(Foreign() if rank else None)
            with mock.patch.object(gather, "encode", with_code), pytest.raises(pickle.UnpicklingError):
                exchange("code" if rank else None)


def test_all_ranks_refuse_what_one_must_not_send(ranks, tmp_path):
    ranks.run(exchange_in_all_ways, 2, (tmp_path / "created",))
    assert not (tmp_path / "created").exists()


def test_the_package_calls_no_collective_that_unpickles():
    call = re.compile(
        r"pickle\.loads\(|\b(dist|hvd)\.\w+_object(_list)?\b|(?<!\w)(gather_object|broadcast_object_list)\("
    )
    root = Path(decent_opt.__file__).parent
    files = [file for folder in (root, root / "integrations", root / "recipes") for file in folder.rglob("*.py")]
    assert [file.name for file in files if call.search(file.read_text("utf-8"))] == []
