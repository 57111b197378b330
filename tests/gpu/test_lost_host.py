"""Writing the recovery copy from the cache, and resuming from it, have no race."""

from __future__ import annotations

import pytest

from tests.helpers.lost_host import Jobs, lose


@pytest.mark.gpu
@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_sharded_job_continues_from_one_disk(tmp_path):
    jobs = Jobs(tmp_path, ["zero2", "zero3", "fsdp2"], {"algorithm": "allreduce", "recovery": True}, gpu=True)
    run = jobs.resume({"lose0": lose(0)})
    for scenario in run.results:
        jobs.assert_continued(run, scenario)
