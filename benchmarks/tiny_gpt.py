"""The task of `workers.py --model tiny`: a GPT with 58 thousand parameters, on 16 tokens of context."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks import jsonl
from decent_opt.recipes.support.text import load_corpus

WORDS, WIDTH, LAYERS, HEADS, CONTEXT, WINDOWS, TOKENS = 512, 32, 2, 2, 16, 8, 65536

_LAYER = [(3 * WIDTH, WIDTH), (WIDTH, WIDTH), (4 * WIDTH, WIDTH), (WIDTH, 4 * WIDTH)]
# Token and position embeddings, layers, the head, and the LayerNorm gains, padded to one chunk of the sign compressor.
SHAPES = [(WORDS, WIDTH), (CONTEXT, WIDTH), *_LAYER * LAYERS, (WORDS, WIDTH), (8, WIDTH)]
SIZES = [rows * columns for rows, columns in SHAPES]


class TinyModel(nn.Module):
    """Takes token IDs of shape (windows, CONTEXT + 1) and returns the loss. `start` has all initial weights."""

    def __init__(self, start: Tensor) -> None:
        super().__init__()
        pieces = zip(start.split(SIZES), SHAPES, strict=True)
        self.words, self.places, *hidden, self.head, self.gains = (nn.Parameter(x.view(s).clone()) for x, s in pieces)
        self.blocks = nn.ParameterList(hidden)

    def forward(self, ids: Tensor) -> Tensor:
        def normed(x: Tensor, number: int) -> Tensor:
            return functional.layer_norm(x, (WIDTH,), self.gains[number])

        x, hidden = functional.embedding(ids[:, :-1], self.words) + self.places, list(self.blocks)
        for layer in range(LAYERS):
            qkv, out, up, down = hidden[4 * layer : 4 * layer + 4]
            q, k, v = (normed(x, 2 * layer) @ qkv.T).view(-1, CONTEXT, 3, HEADS, WIDTH // HEADS).permute(2, 0, 3, 1, 4)
            mixed = functional.scaled_dot_product_attention(q, k, v, is_causal=True)
            x = x + mixed.transpose(1, 2).reshape(-1, CONTEXT, WIDTH) @ out.T
            x = x + functional.relu(normed(x, 2 * layer + 1) @ up.T) @ down.T
        return functional.cross_entropy((normed(x, 2 * LAYERS) @ self.head.T).flatten(0, 1), ids[:, 1:].flatten())


class TinyTask:
    """Each worker samples its windows from its own shard of the King James text. See `workers.Task`."""

    results = jsonl.RESULTS / "workers_tiny.jsonl"
    adam_lr, sgd_lr = 0.006, 0.3
    micro_batch = 8 * WINDOWS

    def __init__(self, workers: int, steps: int, seed: int) -> None:
        corpus = load_corpus(vocabulary=WORDS)
        self._text = corpus.train.long()
        random = torch.Generator().manual_seed(seed)
        self._start = torch.cat([0.04 * torch.randn(sum(SIZES[:-1]), generator=random), torch.ones(SIZES[-1])])
        shard = len(self._text) // workers
        offsets = torch.randint(shard - CONTEXT, (steps, workers, WINDOWS), generator=random)
        self._starts = offsets + shard * torch.arange(workers)[:, None]
        starts = torch.linspace(0, len(corpus.validation) - CONTEXT - 1, TOKENS // CONTEXT).long()
        self.validation = _windows(corpus.validation.long(), starts)

    def model(self) -> nn.Module:
        return TinyModel(self._start)

    def batch(self, rank: int, step: int) -> Tensor:
        return _windows(self._text, self._starts[step, rank])


def _windows(text: Tensor, starts: Tensor) -> Tensor:
    return text[starts[:, None] + torch.arange(CONTEXT + 1)]
