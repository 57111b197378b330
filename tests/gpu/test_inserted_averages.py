"""A compressed average of the replicas has no race."""

import pytest

from tests.helpers.inserted_averages import check_barriers


@pytest.mark.gpu
@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("method", ["cpd", "onebit"])
def test_barriers_in_plain_loops(tmp_path, method):
    check_barriers(tmp_path, method, ["ddp", "fsdp2"], (1, 1), gpu=True)
