"""Fine-tune the model in the folder `PRETRAINED` with the Trainer, at a rate that is small for its weights."""

import os
from functools import partial
from pathlib import Path

import harness  # isort: skip
import torch

harness.import_deepspeed()

import transformers  # noqa: E402
from accelerate.state import AcceleratorState  # noqa: E402

PRETRAINED = Path(os.environ["PRETRAINED"])
ZERO2 = {
    "train_micro_batch_size_per_gpu": "auto",
    "gradient_clipping": "auto",
    "zero_optimization": {"stage": 2, "reduce_bucket_size": 1_000_000, "allgather_bucket_size": 1_000_000},
}


def fine_tune(deepspeed, folder, resumes):
    AcceleratorState._reset_state(reset_partial_state=True)
    harness.pretend_gpus()
    arguments = transformers.TrainingArguments(
        str(folder),
        deepspeed=deepspeed,
        learning_rate=2e-5,
        max_steps=160,
        warmup_steps=16,
        lr_scheduler_type="cosine",
        per_device_train_batch_size=4,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        dataloader_pin_memory=False,
    )
    model = transformers.AutoModelForCausalLM.from_pretrained(PRETRAINED)
    train, held_out = torch.load(PRETRAINED / "examples.pt")
    with torch.no_grad():
        first_loss = model(**held_out).loss.item()
    transformers.Trainer(model=model, args=arguments, train_dataset=torch.utils.data.StackDataset(**train)).train()
    with torch.no_grad():
        last_loss = model(**held_out).loss.item()
    return {"loss_decrease": first_loss - last_loss, "weights": harness.weights_of(model)}


if __name__ == "__main__":
    harness.main({"ddp": partial(fine_tune, None), "zero2": partial(fine_tune, ZERO2)})
