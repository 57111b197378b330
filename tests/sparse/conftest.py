import pytest

from decent_opt.testing import RankPool


@pytest.fixture(scope="module")
def own_ranks():
    """Reverting the launcher's patches would also remove those on which other tests rely."""
    with RankPool(timeout=100, patience=5) as pool:
        yield pool
