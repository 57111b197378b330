"""The division of matrices among their owners."""

from collections import Counter

import pytest

from decent_opt.allreduce.sharded.matrix_exchange import assign_owners


@pytest.mark.parametrize("groups", [[3], [16], [2, 8]], ids=str)
def test_an_8b_model_is_divided_evenly_in_bounded_batches(groups):
    sizes = dict(enumerate(4096 * width for width in 32 * [4096, 1024, 1024, 4096, 14336, 14336, 14336]))
    batches = list(assign_owners(sizes, groups))
    assert sorted(key for batch in batches for key in batch) == list(sizes)
    loads = [sum((Counter({owner: sizes[key]}) for key, owner in batch.items()), Counter()) for batch in batches]
    peaks = [max(load.values()) for load in loads]
    assert max(peaks) == max(sizes.values())
    assert sum(peaks) * len(loads[0]) < 1.05 * sum(sizes.values())


def test_few_matrices_go_to_different_hosts():
    (batch,) = assign_owners(dict.fromkeys(range(4), 100), [32])
    assert {rank // 8 for (rank,) in batch.values()} == {0, 1, 2, 3}
