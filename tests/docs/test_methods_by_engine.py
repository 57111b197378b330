"""Every cell of the table of methods holds, on two hosts of one rank. `tests/horovod` checks Horovod's row."""

import pytest

from decent_opt import ConfigError
from decent_opt.monitoring.process import process
from decent_opt.testing import RankPool
from tests.docs.examples import support_table
from tests.integrations.engine_scripts import play
from tests.integrations.engines import Ddp, Fsdp1, Fsdp2, Megatron, Zero, launcher
from tests.integrations.hugging_face.environment import on_hosts

DRIVERS = {
    "DDP": [Ddp()],
    "FSDP2": [Fsdp2(shape=(2,))],
    "FSDP1": [Fsdp1()],
    "ZeRO-0": [Zero(stage=0)],
    "ZeRO-1 to ZeRO-3": [Zero(stage=stage) for stage in (1, 2, 3)],
    "Megatron-Core": [Megatron()],
    "Horovod": [],
}
CELLS = [(driver, *cell) for name, row in support_table().items() for driver in DRIVERS[name] for cell in row.items()]


@pytest.fixture(scope="module")
def own_ranks():
    """Reverting the launcher's patches would also remove those on which other tests rely."""
    with RankPool(timeout=100, patience=5) as pool:
        yield pool


def cell_of(rank, driver, method):
    options = {"period": 2} if method in ("pd", "cpd") else {}
    with on_hosts("ab"), launcher(algorithm=method, host_size=None, **options):
        try:
            run = driver.but(momentum=0.9).start()
            play(run, "l " * 5)
        except ConfigError as error:
            if "To keep local steps" in str(error):
                return "edit"
            return "no" if "sparse" in str(error) else str(error)
        if (report := process.leader) is None:  # Only rank 0 has one.
            return None
        if (method, report._method.algorithm) == ("blocks", "sparse") and report.is_sharded:
            return "cyclic"
        assert report._method.algorithm == method
        return "yes" if report.is_sharded or driver.name in ("DDP", "ZeRO-0") else "per host"


@pytest.mark.parametrize(("driver", "method", "cell"), CELLS, ids=str)
def test_a_cell_says_what_the_launcher_does(own_ranks, driver, method, cell):
    assert own_ranks.run(cell_of, 2, (driver, method))[0] == cell
