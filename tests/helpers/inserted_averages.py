"""Run `scripts/averaged_loops.py` on two hosts, and check its compressed averages."""

import json

import torch

from tests.helpers.differential import launch


def check_averages(folder, method, engines, hosts, gpu=False):
    config = json.dumps({"algorithm": method, "period": 8}) if method == "cpd" else method
    run = launch("averaged_loops.py", folder, ["train", *engines], ["--config", config], hosts, fork=True, gpu=gpu)
    assert "averages of the replicas took" in run.output
    for engine, ranks in run.results.items():
        for step in (10, 20):
            start, own, averaged, sent = zip(*(rank["averages"][step] for rank in ranks), strict=True)
            assert all(torch.equal(averaged[0], other) for other in averaged), engine
            exact = torch.stack(own).mean(0)
            error = (averaged[0] - exact).square().sum()
            # The codec's relative squared error is below 0.036, and the hint is closer than the last average.
            assert 0 < error < 0.036 * (own[0] - start[0]).square().sum(), engine
            assert error < 0.1 * (own[0] - exact).square().sum(), engine  # far closer than a replica
            # The counters include control messages, and what is left to send of the last round.
            assert 3 < 8 * sent[0] / 2 / len(exact) < (5.2 if method == "cpd" else 6.2), engine
        assert method != "cpd" or 8 * ranks[0]["later steps"] / 2 / len(exact) < 3, engine
