"""Estimate a transformer's step time, activation memory and LoRA size from its shape and the GPU's data sheet.

    FLOPs per token    6 P, or 4 P with frozen weights           Kaplan et al., arXiv 2001.08361
    activations        t (2 d L + 34 d + 10 V) bytes             Korthikanti et al., arXiv 2205.05198

P is the number of parameters that a token passes through, t the tokens of a micro-batch, d the hidden size, L the
number of layers and V the vocabulary size. The activations assume gradient checkpointing and flash attention: each
layer's bf16 input, one recomputed layer, and the logits in bf16 and float32 with their float32 gradient. Without
checkpointing, all L layers take 34 d.
"""

from __future__ import annotations

from dataclasses import dataclass

UTILIZATION = 0.4
"""The assumed model FLOPs utilization (MFU). Llama 3 reports 38 to 43% (arXiv 2407.21783); untuned jobs get less."""

TYPICAL_VOCABULARY = 128_000


@dataclass(frozen=True)
class Gpu:
    """A GPU according to its vendor's data sheet.

    Attributes:
        memory_gb: Read as 10^9 bytes, which leaves about 7% of the real memory for the CUDA context.
        tflops: Dense bf16 TFLOP/s with float32 accumulation.
        bandwidth_gb: Memory bandwidth in GB/s.
        interconnect: What usually connects such GPUs inside a host.
    """

    memory_gb: float
    tflops: float
    bandwidth_gb: float
    interconnect: str


GPU_MODELS = {
    "b200": Gpu(180, 2250, 7700, "nvlink"),
    "h200": Gpu(141, 989, 4800, "nvlink"),
    "h100": Gpu(80, 989, 3350, "nvlink"),
    "h100-pcie": Gpu(80, 756, 2000, "pcie"),
    "a100": Gpu(80, 312, 2039, "nvlink"),
    "a100-40gb": Gpu(40, 312, 1555, "nvlink"),
    "l40s": Gpu(45, 362, 864, "pcie"),  # sold as 48 GB, but has 46,068 MiB
    "a6000": Gpu(48, 155, 768, "pcie"),
    "a10": Gpu(22.5, 125, 600, "pcie"),  # This and the L4 are sold as 24 GB, but have about 23,030 MiB.
    "l4": Gpu(22.5, 121, 300, "pcie"),
    "rtx5090": Gpu(32, 210, 1792, "pcie"),
    "rtx4090": Gpu(24, 165, 1008, "pcie"),
    "rtx3090": Gpu(24, 71, 936, "pcie"),
}


@dataclass(frozen=True)
class ModelShape:
    """The sizes of a transformer that the estimates depend on.

    Attributes:
        parameters: All parameters, with tied ones counted once.
        active: The parameters that a token passes through; fewer than all in a mixture of experts.
        width: The hidden size.
        layers: The number of layers.
        vocabulary: The number of logits per token.
        lora_per_rank: The parameters of rank-1 adapters on all linear layers except the output layer.
        embeddings: The parameters of the input embedding and the output layer, or 0 if they are unknown.
    """

    parameters: float
    active: float
    width: float
    layers: float
    vocabulary: float
    lora_per_rank: float
    embeddings: float = 0.0

    @classmethod
    def typical(cls, parameters: float) -> ModelShape:
        """Return the shape of a language model of this size with d / 64 layers of 12 d^2 parameters each."""
        width = (parameters * 64 / 12) ** (1 / 3)
        layers = width / 64
        # Four attention projections of d x d and three MLP projections of d x 8d/3.
        return cls(parameters, parameters, width, layers, TYPICAL_VOCABULARY, 19 * width * layers)

    @property
    def in_linear_layers(self) -> float:
        """The parameters outside the input embedding and the output layer, which are taken to be untied if unknown."""
        return max(0.0, self.parameters - (self.embeddings or 2 * self.vocabulary * self.width))

    def activation_bytes(self, tokens: float, gradient_checkpointing: bool = True) -> float:
        """Return the peak activation memory for a micro-batch of this many tokens."""
        per_hidden_unit = 2 * self.layers + 34 if gradient_checkpointing else 34 * self.layers
        return tokens * (per_hidden_unit * self.width + 10 * self.vocabulary)

    def step_seconds(self, gpu: Gpu, tokens: float, frozen: bool, dpo: bool = False) -> float:
        """Return the time that one GPU computes on this many tokens."""
        return flops_per_parameter(frozen, dpo) * self.active * tokens / (UTILIZATION * gpu.tflops * 1e12)


def flops_per_parameter(frozen: bool, dpo: bool) -> int:
    """Return the FLOPs per token and parameter. Frozen weights need no gradients, and DPO adds a forward pass."""
    return (4 if frozen else 6) + 2 * dpo
