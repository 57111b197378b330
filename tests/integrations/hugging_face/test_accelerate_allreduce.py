"""`prepare` with the quantized all-reduce: plain optimizers, plain checkpoints and bit-identical replicas."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.data_loader import DataLoaderDispatcher
from torch import Tensor, nn
from torch.utils.data import DataLoader, IterableDataset

from decent_opt import ConfigError, QuantizedState, quantized_hook
from decent_opt.integrations.accelerate import averaged, decentralized, prepare
from decent_opt.monitoring.process import process
from decent_opt.testing import RankPool, seeded
from tests.helpers.torch_features import muon_or_sgd
from tests.helpers.training import flat
from tests.integrations.hugging_face.environment import launched

STEPS = 4
BITS_4 = {"bits": 4}


def wide_net() -> nn.Module:
    with seeded(0):
        return nn.Sequential(nn.Linear(32, 64), nn.Tanh(), nn.Linear(64, 32))


def batch_of(rank: int, index: int) -> Tensor:
    return torch.randn(3, 32, generator=torch.Generator().manual_seed(100 * rank + index))


def train(rank: int, folder: str, by_hand: bool, resume: str | None) -> dict[str, Any]:
    """Train with Muon and AdamW, two micro-batches per step and clipping. Save after two steps, or resume there."""
    with launched():
        accelerator = Accelerator(gradient_accumulation_steps=2)
        logs: dict[int, dict[str, float]] = {}
        accelerator.trackers = [object()]
        accelerator.log = lambda values, step: logs.update({step: values})
        model = wide_net()
        muon = muon_or_sgd([p for p in model.parameters() if p.ndim == 2], lr=0.01)
        adamw = torch.optim.AdamW([p for p in model.parameters() if p.ndim == 1], lr=0.01)
        if by_hand:
            model, *optimizers = accelerator.prepare(model, muon, adamw)
            model.register_comm_hook(QuantizedState(bits=4), quantized_hook)
        else:
            model, *optimizers = prepare(accelerator, model, muon, adamw, config=BITS_4)
        assert [optimizer.optimizer for optimizer in optimizers] == [muon, adamw]
        if resume is not None:
            accelerator.load_state(resume)
        for index in range(0 if resume is None else 4, 2 * STEPS):
            if index == 4 and resume is None:
                saves = process.saves
                accelerator.save_state(folder)
                assert process.saves == saves + (not by_hand)
            with accelerator.accumulate(model):
                accelerator.backward(model(batch_of(rank, index)).square().mean())
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 0.1)
                for optimizer in optimizers:
                    optimizer.step()
                    optimizer.zero_grad()
        result = {"logs": logs}
        if not by_hand:
            wrapper = decentralized(optimizers[0])
            if rank == 0:
                with averaged(optimizers[1]):
                    wrapper.consensus_()
            result |= {"steps": wrapper.decent_step, "total": wrapper.monitor.totals["gradient"]}
            wrapper.close()
        dist.barrier()
        return {**result, "weights": flat(model)}


def test_matches_plain_accelerate_with_hook_and_shares_its_checkpoints(ranks: RankPool, tmp_path: Path) -> None:
    ours = str(tmp_path / "ours")
    plain = str(tmp_path / "plain")
    first, second = ranks.run(train, 2, (ours, False, None))
    assert torch.equal(first["weights"], second["weights"])
    assert first["total"].exchanges == first["steps"] == STEPS
    assert list(first["logs"]) == [1, 2, 3, 4]
    assert second["logs"] == {}
    sent = first["total"].bytes_sent
    ratio = pytest.approx(STEPS * first["weights"].nbytes / sent)
    assert first["logs"][4] == {
        "decent/bytes_sent": sent,
        "decent/compression_ratio": ratio,
    }

    for by_hand, resume in [(True, None), (True, ours), (False, plain), (False, ours)]:
        found, _ = ranks.run(train, 2, (plain, by_hand, resume))
        assert torch.equal(found["weights"], first["weights"])
    assert found["logs"] == {step: first["logs"][step] for step in (3, 4)}
    assert found["steps"] == STEPS
    files = [{path.name for path in Path(folder).iterdir()} for folder in (ours, plain)]
    assert files[0] == files[1] | {"decent_opt.json", "decent_save.json"}


def on_own_disk(rank: int, root: Path, hosts: str, data: int, resumes: bool) -> Tensor:
    folder = str(root / hosts[rank] / "state")
    torch.manual_seed(data + rank)
    weights = train(data + rank, folder, False, folder if resumes else None)["weights"]
    return torch.cat([weights, torch.rand(1)])


def test_load_state_uses_only_the_later_save_after_hosts_have_swapped(ranks: RankPool, tmp_path: Path) -> None:
    ranks.run(on_own_disk, 2, (tmp_path, "ab", 10, False))
    later = ranks.run(on_own_disk, 2, (tmp_path, "ba", 0, False))
    assert all(map(torch.equal, ranks.run(on_own_disk, 2, (tmp_path, "ab", 0, True)), later))


class Stream(IterableDataset[Tensor]):
    def __iter__(self) -> Iterator[Tensor]:
        return (batch_of(0, index)[0] for index in range(12))


def with_several_models(rank: int) -> Tensor:
    with launched():
        accelerator = Accelerator()
        encoder, decoder, teacher = wide_net(), wide_net(), wide_net()
        optimizer = torch.optim.SGD([*encoder.parameters(), *decoder.parameters()], lr=0.1)
        objects = (encoder, decoder, teacher, optimizer, DataLoader(Stream(), batch_size=2))
        encoder, decoder, teacher, optimizer, loader = prepare(accelerator, *objects, config=BITS_4)
        assert isinstance(loader, DataLoaderDispatcher)
        for batch in loader:
            with torch.no_grad():
                target = teacher(batch)
            accelerator.backward((decoder(encoder(batch)) - target).square().mean())
            optimizer.step()
            optimizer.zero_grad()
        for model in (encoder, decoder):
            ((_, state),) = model._comm_hooks
            assert len(state.monitor.records) == 3
            state.close()
        return torch.cat([flat(encoder), flat(decoder)])


def test_several_models_and_a_streamed_dataset(ranks: RankPool) -> None:
    assert torch.equal(*ranks.run(with_several_models, 2))


def mismatches(rank: int, folder: str) -> None:
    def prepared(config: Any) -> Accelerator:
        accelerator = Accelerator()
        model = wide_net()
        prepare(accelerator, model, torch.optim.AdamW(model.parameters()), config=config)
        return accelerator

    with launched():
        prepared("onebit").save_state(folder)
        dist.barrier()
        prepared("allreduce").load_state(folder)
        prepared("allreduce").save_state(folder)  # It overwrites the other method's checkpoint.
        dist.barrier()
        with pytest.raises(ConfigError, match='="allreduce"'):
            prepared("onebit").load_state(folder)
    with launched(), pytest.raises(ConfigError, match="each optimizer together with its model"):
        prepare(Accelerator(), wide_net(), torch.optim.AdamW(wide_net().parameters()), config=BITS_4)


def test_local_steps_from_a_plain_checkpoint_and_an_unpaired_optimizer_raise(ranks: RankPool, tmp_path: Path) -> None:
    ranks.run(mismatches, 2, (str(tmp_path),))
