"""A run of commit 28e33ba, whose owners computed Adam's second moment from state that is kept no more.

That commit wrote `owned_moments/` by running this file. It has messages in flight, and residuals.
"""

from pathlib import Path

import torch

from decent_opt import Decentralized, checkpoint
from decent_opt.testing import run_ranks

FOLDER, SAVED, END = Path(__file__).with_name("owned_moments"), 70, 100


def run(rank, writes):
    """The workers' average and Adam's moments when the run is saved, and the average at its end."""
    model = torch.nn.ParameterList([torch.zeros(300)])
    x, optimizer = model[0], Decentralized(torch.optim.AdamW(model.parameters(), lr=0.01), model=model)

    def average_after(steps):
        for step in steps:
            x.grad = x.detach() - 1 + torch.randn(300, generator=torch.Generator().manual_seed(3 * step + rank))
            optimizer.step()
        with optimizer.averaged():
            return x.detach().clone()

    if writes:
        average_after(range(SAVED))
    (checkpoint.save if writes else checkpoint.load)(FOLDER / "run", model=model, optimizer=optimizer)
    moments = [optimizer.state[x][name].clone() for name in ("exp_avg", "exp_avg_sq")]
    found = torch.stack([average_after([]), *moments, average_after(range(SAVED, END))])
    optimizer.close()
    assert writes or set(optimizer.state[x]) == {"step", "exp_avg", "exp_avg_sq", "decent_public_copy", "decent_pull"}
    return found


def test_loads_completely_and_resumes():
    found, then = torch.stack(run_ranks(run, 3, "loopback", (False,), timeout=60)), torch.load(FOLDER / "values.pt")
    torch.testing.assert_close(found[:, 1], then[:, 1], rtol=0, atol=1e-6)
    torch.testing.assert_close(found[:, 2], then[:, 2] * 3**1.125)  # from the mean gradient's to one worker's
    assert (found[0, 0] - then[0, 0]).square().mean().sqrt() < 0.01  # The residuals are less than one learning rate.
    # Another method continues the run.
    assert (found[0, 3] - then[0, 3]).norm() < 0.5 * (then[0, 3] - then[0, 0]).norm()


if __name__ == "__main__":
    torch.save(torch.stack(run_ranks(run, 3, "loopback", (True,), timeout=60)), FOLDER / "values.pt")
