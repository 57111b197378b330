"""A compressed average of the replicas has no race."""

import pytest

from tests.helpers.inserted_averages import check_averages


@pytest.mark.gpu
@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("method", ["cpd", "onebit"])
def test_compressed_averages_in_own_loops(tmp_path, method):
    check_averages(tmp_path, method, ["ddp", "fsdp2"], (1, 1), gpu=True)
