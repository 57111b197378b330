"""Accelerate's `save_state` on a disk that is full on one rank."""

import errno
from contextlib import nullcontext
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decent_opt import ConfigError
from tests.helpers.training import flat
from tests.integrations.hugging_face.environment import launched, net

FULL = OSError(errno.ENOSPC, "No space left on device")
PART = "decent_opt.checkpoint.parts.store"
RUN_FILE = "decent_opt.integrations._internal.hugging_face.accelerate_allreduce.write_run_file"


def fail_saves(rank, folder, config, failures):
    """Return whether each save raises on this rank. Training, saving and loading must work afterward."""
    from accelerate import Accelerator

    from decent_opt.integrations.accelerate import prepare

    def step():
        accelerator.backward(model(torch.full((3, model_width), rank + 1.0)).square().mean())
        optimizer.step()
        optimizer.zero_grad()

    with launched():
        accelerator = Accelerator()
        model = net()
        model_width = next(model.parameters()).shape[1]
        objects = (model, torch.optim.SGD(model.parameters(), 0.01, momentum=0.9))
        model, optimizer = prepare(accelerator, *objects, config=config) if config else accelerator.prepare(*objects)
        raised = []
        for failing, write in failures:
            step()
            try:
                with mock.patch(write, side_effect=FULL) if rank == failing else nullcontext():
                    accelerator.save_state(folder / "lost")
                raised.append(False)
            except OSError as error:
                raised.append(error.errno == errno.ENOSPC)
            dist.barrier()
            if config and "period" in config:
                with pytest.raises(ConfigError):
                    accelerator.load_state(folder / "lost")
        accelerator.save_state(folder / "kept")
        dist.barrier()
        step()
        expected = flat(model)
        accelerator.load_state(folder / "kept")
        step()
        assert torch.equal(flat(model), expected) or not (config or {}).get("exact_checkpoints", True)
        return raised


@pytest.mark.parametrize("exact", [True, False])
def test_with_local_steps_every_rank_raises(ranks, tmp_path, exact):
    config = {"algorithm": "pd", "period": 3, "exact_checkpoints": exact}
    failures = [(0, PART), (1, PART), (0, "torch.save"), (1, "torch.save"), (1, "os.makedirs")]
    failures += [(0, "pathlib.Path.mkdir")]
    assert ranks.run(fail_saves, 2, (tmp_path, config, failures)) == [[True] * 6] * 2


@pytest.mark.parametrize("algorithm", ["allreduce", "blocks"])
def test_without_local_steps_the_same_ranks_raise_as_in_plain_accelerate(ranks, tmp_path, algorithm):
    """Nothing may wait for the others, because a script may save on rank 0 alone."""
    failures = [(0, "torch.save"), (1, "torch.save")]
    plain = ranks.run(fail_saves, 2, (tmp_path / "plain", None, [*failures, failures[0]]))
    ours = ranks.run(fail_saves, 2, (tmp_path / "ours", {"algorithm": algorithm}, [*failures, (0, RUN_FILE)]))
    assert ours == plain == [[True, False, True], [False, True, False]]


def fail_numbered_save(rank, folder):
    from accelerate import Accelerator
    from accelerate.utils import ProjectConfiguration

    from decent_opt.integrations.accelerate import prepare

    with launched():
        accelerator = Accelerator(project_config=ProjectConfiguration(str(folder), automatic_checkpoint_naming=True))
        model = net()
        prepare(accelerator, model, torch.optim.SGD(model.parameters(), 0.01), config={"algorithm": "pd"})
        accelerator.save_state()
        full = mock.patch(PART, side_effect=FULL) if rank == 1 else nullcontext()
        with full, pytest.raises(OSError, match=r"No space left on device \(rank 1\)"):
            accelerator.save_state()
        accelerator.load_state(folder / "checkpoints/checkpoint_0")


def test_every_rank_raises_if_accelerate_names_the_folder(ranks, tmp_path):
    ranks.run(fail_numbered_save, 2, (tmp_path,))
