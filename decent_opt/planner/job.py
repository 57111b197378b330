"""What the planner knows about a training job, and the sizes that follow from it."""

from __future__ import annotations

from dataclasses import dataclass

FLOAT32 = 4  # bytes
BFLOAT16 = 2
NF4 = 4 / 8 + FLOAT32 / 64  # with a scale for each block of 64 weights (QLoRA, arXiv 2305.14314)

# DDP sends a bucket of 25 MiB as soon as it is full (`bucket_cap_mb`), so only the last one has to wait for the end of
# the backward pass, which takes two thirds of a step (two multiplications by each weight; the forward pass has one).
BUCKET = 25 * 2**20
FORWARD = 1 / 3

# ZeRO-3 keeps this many parameters gathered for the backward pass: half of its default `stage3_max_reuse_distance`.
ZERO3_REUSED = 5e8


@dataclass(frozen=True)
class Job:
    """A training job and the GPUs that run it.

    Attributes:
        workers: The number of ranks, each with one GPU.
        parameters: The size of the whole model.
        step: The seconds that a host computes on its share of an optimizer step.
        gpus_per_host: The ranks that share one network card.
        optimizer: "adamw", "sgd", or "muon" with AdamW for the embeddings.
        steps: The length of the run.
        pretrained: Whether the model is fine-tuned.
        activations: The bytes of activations per GPU.
        trainer: Whether the script uses the Hugging Face Trainer or Accelerate.
        precision: "fp32", "bf16-mixed" (float32 weights, bfloat16 compute) or "bf16" (bfloat16 weights).
        eight_bit: Whether the optimizer stores its moments in 8 bits.
        adapters: The number of LoRA parameters, which are float32 as in PEFT. With 0, the whole model is trained.
        accumulation: The micro-batches per optimizer step.
        engine: How the script shards the model: "fsdp2", "zero3", "zero2", or "megatron" for Megatron-Core's
            distributed optimizer. With None, it may use DDP or FSDP2.
        offload: Whether the optimizer's state is in host memory, and its step runs on the CPU.
        learning_rate: The peak learning rate on AdamW's scale, or None if it is unknown.
        weight_rms: The root mean square of the weights.
        embeddings: The parameters of the input embedding and the output layer, or 0 if they are unknown.
        lora_rank: The adapters' rank, or 0 if it is unknown. It needs `width`.
        width: The model's hidden size, or 0 if it is unknown.
        gradient_checkpointing: Whether the backward pass recomputes each layer's activations.
        active_parameters: The parameters that a token passes through in a mixture of experts; 0 for a dense model.
        micro_batch_tokens: The tokens per GPU and forward pass, or 0 if they are unknown.
        trl: "sft" or "dpo" if the script uses that trainer of TRL, or else None.
        quantized: The frozen parameters that QLoRA stores in 4 bits. Such a model is not sharded.
    """

    workers: int
    parameters: float
    step: float
    gpus_per_host: int = 1
    optimizer: str = "adamw"
    steps: int = 10_000
    pretrained: bool = False
    activations: float = 0.0
    trainer: bool = False
    precision: str = "fp32"
    eight_bit: bool = False
    adapters: float = 0.0
    accumulation: int = 1
    engine: str | None = None
    offload: bool = False
    learning_rate: float | None = None
    weight_rms: float = 0.02
    embeddings: float = 0.0
    lora_rank: int = 0
    width: float = 0.0
    gradient_checkpointing: bool = True
    active_parameters: float = 0.0
    micro_batch_tokens: float = 0.0
    trl: str | None = None
    quantized: float = 0.0

    @property
    def must_shard(self) -> bool:
        """Whether the script is known to shard the model, which rules out DDP."""
        return self.engine is not None or self.offload

    @property
    def uses_zero(self) -> bool:
        """Whether DeepSpeed shards the model."""
        return self.engine in ("zero2", "zero3")

    @property
    def uses_megatron(self) -> bool:
        """Whether Megatron-Core's distributed optimizer shards the optimizer's state."""
        return self.engine == "megatron"

    @property
    def replicates_weights(self) -> bool:
        """Whether the engine keeps all weights on every GPU, and all-gathers the trained ones once per step."""
        return self.engine in ("zero2", "megatron")

    @property
    def trained(self) -> float:
        """The number of parameters that are trained and exchanged."""
        return self.adapters or self.parameters

    @property
    def muon_parameters(self) -> float:
        """The number of parameters that Muon updates."""
        if self.optimizer != "muon":
            return 0.0
        return self.adapters or self.parameters - self.embeddings

    @property
    def nbytes(self) -> float:
        """The bytes of the trained parameters in float32, the unit of message sizes and of our own state."""
        return FLOAT32 * self.trained

    @property
    def trains_in_bf16(self) -> bool:
        """Whether the trained parameters, and so their gradients, are stored in bfloat16."""
        return self.precision == "bf16" and not self.adapters

    @property
    def gradient_bytes(self) -> float:
        """The bytes of the gradients."""
        return (BFLOAT16 if self.trains_in_bf16 else FLOAT32) * self.trained

    @property
    def weight_bytes(self) -> float:
        """The bytes of all weights, including frozen ones."""
        itemsize = BFLOAT16 if self.precision == "bf16" else FLOAT32
        return itemsize * (self.parameters - self.quantized) + NF4 * self.quantized + FLOAT32 * self.adapters

    @property
    def gathered_bytes(self) -> float:
        """The bytes of all weights in the compute dtype, in which FSDP and ZeRO-3 all-gather them."""
        return (FLOAT32 if self.precision == "fp32" else BFLOAT16) * (self.parameters + self.adapters)

    @property
    def has_reference(self) -> bool:
        """Whether there is a frozen copy of the model for DPO. With LoRA, the model without its adapters serves."""
        return self.trl == "dpo" and not self.adapters

    @property
    def scattered_bytes(self) -> float:
        """The bytes of the gradients in the compute dtype, in which ZeRO-3 and Accelerate's FSDP reduce them."""
        return (FLOAT32 if self.precision == "fp32" else BFLOAT16) * self.trained

    @property
    def reduced_bytes(self) -> float:
        """The bytes of one reduce-scatter of all gradients. Megatron's gradient buffer is float32."""
        return self.nbytes if self.uses_megatron else self.scattered_bytes

    @property
    def reductions(self) -> int:
        """How often a sharded model reduces gradients per step. The Trainer accumulates FSDP2's unsharded."""
        is_deferred = self.uses_megatron or (self.trainer and not self.uses_zero)
        return 1 if is_deferred else self.accumulation

    @property
    def reused_bytes(self) -> float:
        """The bytes of the weights that stay gathered between the forward and the backward pass."""
        reused = ZERO3_REUSED if self.uses_zero else self.embeddings
        return self.gathered_bytes * min(1.0, reused / (self.parameters + self.adapters))

    @property
    def all_gather_bytes(self) -> float:
        """The bytes of a sharded model's all-gathers per step."""
        if self.replicates_weights:
            return self.scattered_bytes
        per_micro_batch = 2 * self.gathered_bytes - self.reused_bytes
        if self.trl == "dpo":  # the reference's forward pass
            per_micro_batch += self.gathered_bytes
        if self.uses_zero and self.adapters and self.gradient_checkpointing:
            # DeepSpeed 0.20 releases frozen layers after recomputing them.
            per_micro_batch += (self.gathered_bytes - self.scattered_bytes) * (1 - self.embeddings / self.parameters)
        return self.accumulation * per_micro_batch

    @property
    def fsdp_bytes(self) -> float:
        """The bytes of a sharded model's all-gathers and reduce-scatters per step."""
        halves = 2 if self.engine == "zero2" else 1  # it all-reduces its buckets, even with `reduce_scatter`
        return self.all_gather_bytes + halves * self.reductions * self.reduced_bytes

    @property
    def hosts(self) -> int:
        """How many hosts there are."""
        return self.workers // self.gpus_per_host
