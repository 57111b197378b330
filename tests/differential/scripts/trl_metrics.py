"""Run TRL's trainers on texts of unequal length, and count the blocking collectives of a step.

The learning rate is 0, so that every method computes the metrics of the same weights.
"""

from collections import Counter
from contextlib import ExitStack
from functools import partial
from unittest import mock

import harness  # isort: skip
import torch
import torch.distributed as dist
import trl
from datasets import Dataset
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import (
    AutoModelForCausalLM,
    AutoModelForSequenceClassification,
    LlamaConfig,
    MixtralConfig,
    PreTrainedTokenizerFast,
    TrainerCallback,
)

COLLECTIVES = ("all_gather", "all_gather_object", "all_reduce", "broadcast", "barrier", "_broadcast_coalesced")
SIZES = {"vocab_size": 40, "hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2, "pad_token_id": 0}
SIZES |= {"num_hidden_layers": 1, "num_key_value_heads": 2}


def words(start, count):
    return "".join(f" <{3 + (start + k) % 37}>" for k in range(count))


def model_of(kind, has_experts):
    torch.manual_seed(0)
    if kind == "Reward":
        return AutoModelForSequenceClassification.from_config(LlamaConfig(num_labels=1, **SIZES))
    config = MixtralConfig(num_local_experts=2, output_router_logits=True, **SIZES) if has_experts else None
    return AutoModelForCausalLM.from_config(config or LlamaConfig(**SIZES))


class Reading(trl.SFTTrainer):
    """It reads TRL's values on one rank only, and scales its loss by a gather of its own."""

    def compute_loss(self, model, inputs, *args, **kwargs):
        loss = super().compute_loss(model, inputs, *args, **kwargs)
        if not model.training:
            return loss
        if dist.get_rank() == 1:
            self.seen.append((self._total_train_tokens, self._metrics["train"]["entropy"][-1]))
        return loss / self.accelerator.gather(inputs["attention_mask"].sum()).sum()


def train(kind, folder, resumes, *, subclass=None, has_experts=False, gathers_in_loss=False):
    vocabulary = Tokenizer(models.WordLevel({f"<{i}>": i for i in range(40)}, "<0>"))
    vocabulary.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=vocabulary, pad_token="<0>", eos_token="<2>")
    # The last batch of an epoch and of an evaluation has a single row, to which Accelerate cuts the gathers.
    rows = [
        {"prompt": words(i, 1 + i % 3), "chosen": words(2 * i, 1 + i % 5), "rejected": words(3 * i, 1 + i % 4)}
        for i in range(22 * dist.get_world_size() + 1)
    ]
    data = Dataset.from_list([{"text": row["prompt"] + row["chosen"]} for row in rows] if kind == "SFT" else rows)
    arguments = getattr(trl, f"{kind}Config")(
        str(folder), use_cpu=True, bf16=False, gradient_checkpointing=False, report_to="none", disable_tqdm=True,
        max_steps=6, per_device_train_batch_size=2, per_device_eval_batch_size=2, gradient_accumulation_steps=3,
        logging_steps=3, eval_strategy="steps", eval_steps=3, save_strategy="no", dataloader_pin_memory=False,
        learning_rate=0.0, average_tokens_across_devices=False,
    )  # fmt: skip

    def loss_of_all_tokens(outputs, labels, num_items_in_batch):
        total = torch.nn.functional.cross_entropy(outputs.logits[:, :-1].mT, labels[:, 1:], reduction="sum")
        return total / trainer.accelerator.gather(labels.ne(-100).sum()).sum()

    extra = {"ref_model": model_of(kind, has_experts)} if kind == "DPO" else {}
    if kind == "DPO":
        torch.nn.init.normal_(extra["ref_model"].lm_head.weight)  # Otherwise all rewards would be 0.
    if gathers_in_loss:
        extra["compute_loss_func"] = loss_of_all_tokens
        arguments.loss_type = "nll"  # The default of TRL 1.14 does not allow that.
    trainer = (subclass or getattr(trl, f"{kind}Trainer"))(
        model_of(kind, has_experts), args=arguments, train_dataset=data, processing_class=tokenizer,
        eval_dataset=data.select(range(4 * dist.get_world_size() + 1)), **extra,
    )  # fmt: skip
    trainer.seen = []
    calls = Counter()

    class Count(TrainerCallback):
        step = 0

        def on_step_end(self, args, state, control, **kwargs):
            Count.step = state.global_step

    def counted(name, original, *args, **kwargs):
        if Count.step == 2:  # from the end of the second step to that of the third, with no log in between
            calls[f"async {name}" if kwargs.get("async_op") else name] += 1
        return original(*args, **kwargs)

    trainer.add_callback(Count)
    with ExitStack() as stack:
        for name in COLLECTIVES:
            stack.enter_context(mock.patch.object(dist, name, partial(counted, name, getattr(dist, name))))
        trainer.train()
    trainer.evaluate()
    return {"logs": trainer.state.log_history, "seen": trainer.seen, "calls": dict(calls)}


SCENARIOS = {
    "sft": partial(train, "SFT"),
    "dpo": partial(train, "DPO"),
    "reward": partial(train, "Reward"),
    "sft-experts": partial(train, "SFT", has_experts=True),
    "dpo-experts": partial(train, "DPO", has_experts=True),
    "subclass": partial(train, "SFT", subclass=Reading),
    "loss-function": partial(train, "SFT", gathers_in_loss=True),
}

if __name__ == "__main__":
    harness.main(SCENARIOS)
