"""The ordinary FSDP2 script that the demo launches with and without `decent-opt run`. It does not call decent-opt.

It trains a small transformer in bf16 on the tokens in FOLDER/data.pt, and writes FOLDER/result.json.
"""

import json
import os
import statistics
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

WIDTH = 96


class Transformer(nn.Module):
    """A causal language model with two layers."""

    def __init__(self, vocabulary: int, context: int) -> None:
        super().__init__()
        self.tokens = nn.Embedding(vocabulary, WIDTH)
        self.positions = nn.Parameter(torch.zeros(context, WIDTH))
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0.0, batch_first=True, norm_first=True)
            for _ in range(2)
        )
        self.norm = nn.LayerNorm(WIDTH)
        nn.init.normal_(self.tokens.weight, std=0.05)

    def forward(self, ids: Tensor) -> Tensor:
        """Return the loss of predicting each next token. `ids` has the shape (sequences, context)."""
        hidden = self.tokens(ids) + self.positions
        mask = nn.Transformer.generate_square_subsequent_mask(ids.shape[1], dtype=hidden.dtype)
        for layer in self.layers:
            hidden = layer(hidden, mask, is_causal=True)
        logits = nn.functional.linear(self.norm(hidden[:, :-1]), self.tokens.weight)
        return nn.functional.cross_entropy(logits.flatten(0, 1).float(), ids[:, 1:].flatten())


def written_bytes() -> int:
    """Return the bytes that this process has written, including gloo's messages, or 0 if the system is not Linux."""
    try:
        words = Path("/proc/self/io").read_text("ascii").split()
    except OSError:
        return 0
    return int(words[words.index("wchar:") + 1])


def main(folder: Path, init_method: str) -> None:
    """Train and evaluate on this rank."""
    sys.dont_write_bytecode = True  # Late imports would add to the written bytes.
    dist.init_process_group("gloo", init_method, rank=int(os.environ["RANK"]), world_size=int(os.environ["WORLD_SIZE"]))
    assert dist.group.WORLD is not None
    mesh = DeviceMesh.from_group(dist.group.WORLD, "cpu")
    data = torch.load(folder / "data.pt", weights_only=True)
    steps = data["train"][dist.get_rank()]  # (steps, micro-batches, context)
    torch.manual_seed(0)
    model = Transformer(data["vocabulary"], steps.shape[-1])
    bf16 = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.bfloat16)
    for module in (*model.layers, model):
        fully_shard(module, mesh=mesh, mp_policy=bf16)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)

    seconds = []
    written_before = written_bytes()
    for sequences in steps:
        began = time.perf_counter()
        for ids in sequences.split(1):
            (model(ids) / len(sequences)).backward()
        optimizer.step()
        optimizer.zero_grad()
        seconds.append(time.perf_counter() - began)
    written = written_bytes() - written_before

    with torch.no_grad():
        loss = model(data["validation"]).item()
    if dist.get_rank() == 0:
        result = {"loss": loss, "counted_bytes": written or None, "step_seconds": statistics.median(seconds)}
        (folder / "result.json").write_text(json.dumps(result), "utf-8")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
