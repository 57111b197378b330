"""An unmodified script that makes the calls of transformers' run_glue.py, in their order."""

import sys
from dataclasses import dataclass, field

import numpy as np
from datasets import load_dataset
from transformers import (
    AutoConfig,
    AutoModelForSequenceClassification,
    AutoTokenizer,
    DataCollatorWithPadding,
    EvalPrediction,
    HfArgumentParser,
    Trainer,
    TrainingArguments,
)


@dataclass
class OwnArguments:
    model_name_or_path: str = field()
    train_file: str = field()
    validation_file: str = field()


def main():
    parser = HfArgumentParser((OwnArguments, TrainingArguments))
    own_args, training_args = parser.parse_args_into_dataclasses(sys.argv[1:])
    files = {"train": own_args.train_file, "validation": own_args.validation_file}
    raw_datasets = load_dataset("csv", data_files=files)
    label_list = sorted(raw_datasets["train"].unique("label"))
    config = AutoConfig.from_pretrained(own_args.model_name_or_path, num_labels=len(label_list))
    tokenizer = AutoTokenizer.from_pretrained(own_args.model_name_or_path)
    model = AutoModelForSequenceClassification.from_pretrained(
        own_args.model_name_or_path, config=config, ignore_mismatched_sizes=True
    )
    model.config.label2id = {label: number for number, label in enumerate(label_list)}
    model.config.id2label = dict(enumerate(label_list))

    def preprocess_function(examples):
        result = tokenizer(examples["text"], max_length=16, truncation=True)
        result["labels"] = [model.config.label2id[label] for label in examples["label"]]
        return result

    with training_args.main_process_first(desc="dataset map pre-processing"):
        columns = raw_datasets["train"].column_names
        raw_datasets = raw_datasets.map(preprocess_function, batched=True, remove_columns=columns)

    def compute_metrics(p: EvalPrediction):
        return {"accuracy": float((np.argmax(p.predictions, axis=1) == p.label_ids).mean())}

    trainer = Trainer(
        model=model,
        args=training_args,
        train_dataset=raw_datasets["train"],
        eval_dataset=raw_datasets["validation"],
        compute_metrics=compute_metrics,
        processing_class=tokenizer,
        data_collator=DataCollatorWithPadding(tokenizer),
    )
    trainer.train()
    trainer.save_model()
    trainer.save_state()
    metrics = trainer.evaluate(eval_dataset=raw_datasets["validation"])
    trainer.save_metrics("eval", metrics)
    predictions = trainer.predict(raw_datasets["validation"].remove_columns("labels"), metric_key_prefix="predict")
    assert len(predictions.predictions) == len(raw_datasets["validation"])


if __name__ == "__main__":
    main()
