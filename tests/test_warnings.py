"""Warnings name the package, and are printed once, whether or not the program configures `logging`."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import logging, decent_opt
from decent_opt._warnings import warn_for_job

logger = logging.getLogger("decent_opt.local_steps")
logger.warning("%d%% of this rank", 5)
logger.warning("decent-opt does not compress it")
warn_for_job(logger, "of the %s", "job")
logging.basicConfig(format="%(name)s | %(message)s")
logger.warning("configured")
"""


@pytest.mark.parametrize("rank", [0, 1])
def test_warnings_name_the_package_once(rank: int) -> None:
    environment = os.environ | {"RANK": str(rank)}
    done = subprocess.run([sys.executable, "-c", PROGRAM], env=environment, capture_output=True, text=True, timeout=60)
    assert done.stderr.splitlines() == [
        "decent-opt: 5% of this rank",
        "decent-opt does not compress it",
        *["decent-opt: of the job"] * (rank == 0),
        "decent_opt.local_steps | configured",
    ]
