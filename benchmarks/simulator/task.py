"""A GPT with 58 thousand parameters, trained on the King James text. Each worker's model is one row of a matrix."""

from __future__ import annotations

from functools import cache

import torch
from torch import Tensor
from torch.nn import functional

from decent_opt.recipes.support.text import load_corpus

WORDS, WIDTH, LAYERS, HEADS, CONTEXT, WINDOWS, TOKENS = 512, 32, 2, 2, 16, 8, 65536
AT_ONCE = 8  # workers that are computed together, as many as fit into the CPU cache

_LAYER = [(3 * WIDTH, WIDTH), (WIDTH, WIDTH), (4 * WIDTH, WIDTH), (WIDTH, 4 * WIDTH)]
# Token and position embeddings, layers, the head, and the LayerNorm gains, padded to one chunk of the sign compressor.
SHAPES = [(WORDS, WIDTH), (CONTEXT, WIDTH), *_LAYER * LAYERS, (WORDS, WIDTH), (8, WIDTH)]
SIZES = [rows * columns for rows, columns in SHAPES]
HIDDEN = range(2, len(SHAPES) - 2)


def tensors(X: Tensor) -> list[Tensor]:
    """Split X of shape (workers, parameters) into one view of shape (workers, rows, columns) per model tensor."""
    return [piece.view(len(X), *shape) for piece, shape in zip(X.split(SIZES, dim=1), SHAPES, strict=True)]


def losses(X: Tensor, ids: Tensor) -> Tensor:
    """Return the sum of the workers' losses. `ids` has the shape (workers, windows, CONTEXT + 1)."""
    (words, places, *hidden, head, gains), n = tensors(X), len(X)

    def normed(x: Tensor, number: int) -> Tensor:
        return functional.layer_norm(x, (WIDTH,)) * gains[:, number, None]

    x = words.gather(1, ids[..., :-1].reshape(n, -1, 1).expand(-1, -1, WIDTH))
    x = (x.view(n, -1, CONTEXT, WIDTH) + places[:, None]).view(n, -1, WIDTH)
    for layer in range(LAYERS):
        qkv, out, up, down = hidden[4 * layer : 4 * layer + 4]
        q, k, v = (normed(x, 2 * layer) @ qkv.mT).view(-1, CONTEXT, 3, HEADS, WIDTH // HEADS).permute(2, 0, 3, 1, 4)
        mixed = functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + mixed.transpose(1, 2).reshape(n, -1, WIDTH) @ out.mT
        x = x + functional.relu(normed(x, 2 * layer + 1) @ up.mT) @ down.mT
    return n * functional.cross_entropy((normed(x, 2 * LAYERS) @ head.mT).flatten(0, 1), ids[..., 1:].flatten())


@cache
def texts() -> tuple[Tensor, Tensor]:
    """Return the training tokens and the validation tokens."""
    corpus = load_corpus(vocabulary=WORDS)
    return corpus.train.long(), corpus.validation.long()


class Task:
    """The training task. Each worker samples its windows from its own shard of the text.

    Attributes:
        start: The initial model, of shape (parameters,).
    """

    def __init__(self, workers: int, seed: int) -> None:
        self._workers, self._random = workers, torch.Generator().manual_seed(seed)
        self.start = torch.cat([0.04 * torch.randn(sum(SIZES[:-1]), generator=self._random), torch.ones(SIZES[-1])])

    def batches(self) -> Tensor:
        """Return the next batch of each worker."""
        n, part = self._workers, len(texts()[0]) // self._workers
        starts = torch.randint(part - CONTEXT, (n, WINDOWS), generator=self._random) + part * torch.arange(n)[:, None]
        return _windows(texts()[0], starts)

    def gradients(self, X: Tensor) -> Tensor:
        """Return each worker's gradient on its next batch at its row of X. If X has one row, return their mean."""
        n, batches = self._workers, self.batches().split(AT_ONCE)
        if len(X) == 1:
            return sum(_gradients(X, ids.flatten(0, 1)[None]) * (len(ids) / n) for ids in batches)
        return torch.cat(list(map(_gradients, X.split(AT_ONCE), batches)))

    def loss(self, x: Tensor) -> float:
        """Return the mean loss of the model x on held-out text."""
        starts = torch.linspace(0, len(texts()[1]) - CONTEXT - 1, TOKENS // CONTEXT).long()
        batches = _windows(texts()[1], starts).split(64)
        return sum(float(losses(x[None], ids[None])) for ids in batches) / len(batches)


def _windows(text: Tensor, starts: Tensor) -> Tensor:
    return text[starts[..., None] + torch.arange(CONTEXT + 1)]


def _gradients(X: Tensor, ids: Tensor) -> Tensor:
    X = X.detach().requires_grad_()
    return torch.autograd.grad(losses(X, ids), X)[0]
