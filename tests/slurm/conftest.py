"""Give each test its own Slurm cluster, whose first job has the ID 1."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.slurm.cluster import Cluster, running_cluster, why_unavailable


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    if reason := why_unavailable():
        pytest.skip(reason)
    shutil.copytree(Path(__file__).with_name("scripts"), tmp_path, dirs_exist_ok=True)
    with running_cluster(tmp_path) as running:
        yield running
