from collections.abc import Iterator

import pytest

from decent_opt.testing import RankPool


@pytest.fixture(scope="module")
def ranks() -> Iterator[RankPool]:
    """Yield a pool for one module, because meshes leak process groups, whose threads would slow down later tests."""
    with RankPool(timeout=100, patience=5) as pool:
        yield pool
