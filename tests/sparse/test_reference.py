"""`sparse` matches its reference implementation for sharded models step by step, through FSDP2."""

from functools import partial

import pytest
import torch
import torch.distributed as dist

from tests.reference import sparse as reference
from tests.sparse.prescribed import ADAMW, SGD, SIDE, Run, gradient_of, sparse


def follow_reference(rank, make_optimizer, period, steps):
    hosts = dist.get_world_size()
    with sparse(tau=1 / period):
        # Weight decay breaks the ties between equal updates.
        run = Run("fsdp2", partial(make_optimizer, weight_decay=0.1), torch.float64)
        start = run.weights
        shadow = start.clone()
        optimizer = make_optimizer([shadow], weight_decay=0.1)
        updates = []
        for step in range(1, steps + 1):
            histories = [[gradient_of(t, host) for t in range(1, step + 1)] for host in range(hosts)]
            shards = [[gradient.split(SIDE)[rank] / hosts for gradient in history] for history in histories]
            expected = reference.sharded_gradient(shards, rank, [period] * step, bits=2)
            before = run.weights
            (gradient,) = run.train([step])
            # Rounding moves a few codes to the next level. The quantization error is 0.35.
            assert (gradient - expected).norm() < 0.03 * expected.norm(), step

            shadow.copy_(before)
            shadow.grad = gradient
            optimizer.step()
            updates.append(shadow - before)
            weights = reference.public_weights(start, updates, 0.9, [period] * step, [0.1] * step)
            torch.testing.assert_close(run.weights, weights)


@pytest.mark.parametrize(
    ("hosts", "make_optimizer", "period", "steps"),
    [(2, ADAMW, 2, 36), (2, SGD, 3, 8), (3, SGD, 2, 6), (3, ADAMW, 4, 10)],
)
def test_gradients_and_weights_match_the_reference(own_ranks, hosts, make_optimizer, period, steps):
    own_ranks.run(follow_reference, hosts, (make_optimizer, period, steps))
