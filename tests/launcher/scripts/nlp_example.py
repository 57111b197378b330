"""An unmodified script that makes the calls of Accelerate's complete_nlp_example.py.

nlp_example.py of Accelerate makes the same, without saving.
"""

import argparse
import json
import os

import torch
from accelerate import Accelerator
from datasets import load_dataset
from torch.optim import AdamW
from torch.utils.data import DataLoader
from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    get_linear_schedule_with_warmup,
    set_seed,
)


def training_function(config, args):
    accelerator = Accelerator(cpu=args.cpu, mixed_precision="no", project_dir=args.output_dir)
    set_seed(int(config["seed"]))
    tokenizer = AutoTokenizer.from_pretrained(args.model)
    datasets = load_dataset("csv", data_files={"train": args.train_file, "validation": args.train_file})
    names = sorted(datasets["train"].unique("label"))

    def tokenize_function(examples):
        outputs = tokenizer(examples["text"], truncation=True, max_length=16)
        return {**outputs, "labels": [names.index(label) for label in examples["label"]]}

    with accelerator.main_process_first():
        tokenized_datasets = datasets.map(tokenize_function, batched=True, remove_columns=["text", "label"])

    def collate_fn(examples):
        return tokenizer.pad(examples, padding="longest", return_tensors="pt")

    train_dataloader = DataLoader(tokenized_datasets["train"], shuffle=True, collate_fn=collate_fn, batch_size=8)
    eval_dataloader = DataLoader(tokenized_datasets["validation"], collate_fn=collate_fn, batch_size=16)
    model = AutoModelForSequenceClassification.from_pretrained(
        args.model, num_labels=len(names), ignore_mismatched_sizes=True, return_dict=True
    )
    model = model.to(accelerator.device)
    optimizer = AdamW(params=model.parameters(), lr=config["lr"])
    lr_scheduler = get_linear_schedule_with_warmup(
        optimizer=optimizer,
        num_warmup_steps=2,
        num_training_steps=len(train_dataloader) * config["num_epochs"],
    )
    model, optimizer, train_dataloader, eval_dataloader, lr_scheduler = accelerator.prepare(
        model, optimizer, train_dataloader, eval_dataloader, lr_scheduler
    )
    starting_epoch = 0
    if args.resume_from_checkpoint:
        accelerator.load_state(args.resume_from_checkpoint)
        starting_epoch = int(os.path.basename(args.resume_from_checkpoint).replace("epoch_", "")) + 1

    for epoch in range(starting_epoch, config["num_epochs"]):
        model.train()
        for batch in train_dataloader:
            batch.to(accelerator.device)
            loss = model(**batch).loss
            accelerator.backward(loss)
            optimizer.step()
            lr_scheduler.step()
            optimizer.zero_grad()

        model.eval()
        right, count, total = 0, 0, 0.0
        for batch in eval_dataloader:
            with torch.no_grad():
                outputs = model(**batch)
            predictions = outputs.logits.argmax(dim=-1)
            losses = torch.nn.functional.cross_entropy(outputs.logits, batch["labels"], reduction="none")
            gathered = accelerator.gather_for_metrics((predictions, batch["labels"], losses))
            right, count = right + int((gathered[0] == gathered[1]).sum()), count + len(gathered[0])
            total += float(gathered[2].sum())
        accelerator.print(json.dumps({"epoch": epoch, "accuracy": right / count, "loss": total / count}))
        accelerator.save_state(os.path.join(args.output_dir, f"epoch_{epoch}"))
    accelerator.end_training()


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--cpu", action="store_true")
    for name in ("model", "train_file", "output_dir", "resume_from_checkpoint"):
        parser.add_argument(f"--{name}", default=None)
    training_function({"lr": 1e-2, "num_epochs": 2, "seed": 42}, parser.parse_args())


if __name__ == "__main__":
    main()
