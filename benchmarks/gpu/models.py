"""The sizes of the benchmark's Llama models. Their weights are random, so nothing is downloaded."""

from __future__ import annotations

from typing import NamedTuple

Shapes = list[list[tuple[int, ...]]]
"""The shapes of a model's parameters, in the groups that FSDP2 gathers together."""


class Llama(NamedTuple):
    """The fields have the names of transformers' `LlamaConfig`."""

    num_hidden_layers: int
    hidden_size: int
    intermediate_size: int
    num_attention_heads: int
    num_key_value_heads: int
    vocab_size: int
    tie_word_embeddings: bool

    def shapes(self) -> Shapes:
        """Return the embeddings and the last norm, and then each layer."""
        width = self.hidden_size
        inner = self.intermediate_size
        key = (width * self.num_key_value_heads // self.num_attention_heads, width)
        attention = [(width, width), key, key, (width, width)]
        layer = [*attention, (inner, width), (inner, width), (width, inner), (width,), (width,)]
        embeddings = [(self.vocab_size, width)] * (1 if self.tie_word_embeddings else 2)
        return [[*embeddings, (width,)], *[layer] * self.num_hidden_layers]


MODELS = {
    "tiny": Llama(2, 64, 128, 4, 2, 512, True),
    "135M": Llama(30, 576, 1536, 9, 3, 49152, True),  # SmolLM2
    "1B": Llama(16, 2048, 8192, 32, 8, 128256, True),  # Llama 3.2
    "8B": Llama(32, 4096, 14336, 32, 8, 128256, False),  # Llama 3.1
}
