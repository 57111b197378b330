"""Loading on every host, filling the cache and exporting from it have no race."""

from __future__ import annotations

import pytest

from tests.gpu.backends import two_hosts
from tests.helpers.pretrained import check_pretrained


@pytest.mark.gpu
@pytest.mark.long
@pytest.mark.timeout(900)
def test_each_engine_starts_from_its_own_files(tmp_path):
    scenarios = ["ddp-edited", "zero2-edited", "zero3-equal", "zero3-other_file", "fsdp2-lora", "fsdp2-other_file"]
    check_pretrained(tmp_path, scenarios, two_hosts(), gpu=True)
