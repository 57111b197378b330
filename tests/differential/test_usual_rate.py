"""With the learning rate of an unchanged Trainer script, `cpd` on four hosts learns as much as plain training."""

from importlib.metadata import version
from pydoc_data.topics import topics

import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

from decent_opt.recipes.support.text import read_text
from decent_opt.testing import seeded
from tests.helpers.differential import with_and_without

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(version("transformers").startswith("4."), reason="transformers 4 cannot shard on CPUs"),
    pytest.mark.skipif(version("deepspeed").startswith("0.18."), reason="DeepSpeed 0.18 does not wait for gloo"),
]


def windows_of(text):
    """Return shuffled windows of 16 ASCII characters."""
    windows = torch.tensor(list(" ".join(text.split()).encode("ascii", "ignore"))).unfold(0, 16, 16)
    return windows[torch.randperm(len(windows))]


@pytest.fixture(scope="module")
def pretrained(tmp_path_factory):
    """Pretrain a tiny Llama on Python's documentation, and store it with examples from the Bible."""
    folder = tmp_path_factory.mktemp("pretrained")
    sizes = {"vocab_size": 128, "hidden_size": 64, "intermediate_size": 128, "num_attention_heads": 4}
    with seeded(0):
        model = LlamaForCausalLM(LlamaConfig(num_hidden_layers=2, use_cache=False, **sizes))
        documentation = windows_of(" ".join(topics.values()))
        bible = windows_of(read_text()[:200_000])
    optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=400)
    for batch in documentation.split(32)[:400]:
        model(batch, labels=batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    model.save_pretrained(folder)
    torch.save([{"input_ids": ids, "labels": ids} for ids in (bible[512:], bible[:512])], folder / "examples.pt")
    return folder


@pytest.mark.parametrize("engine", ["ddp", "zero2"])
def test_cpd_lowers_the_loss_as_far_as_plain_training(engine, pretrained, tmp_path, monkeypatch):
    monkeypatch.setenv("PRETRAINED", str(pretrained))
    options = ["--config", '{"algorithm": "cpd", "period": 8}']
    (ours,), (plain,) = with_and_without("usual_rate.py", tmp_path, ["train", engine], options=options, hosts=(1,) * 4)
    first, *others = ours.results[engine]
    assert all(torch.equal(other["weights"], first["weights"]) for other in others)
    ratio = first["loss_decrease"] / plain.results[engine][0]["loss_decrease"]
    assert 0.95 <= ratio <= 1.15  # A far larger decrease would amount to a higher learning rate.
