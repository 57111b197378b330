"""An unmodified script that makes the calls of transformers' run_summarization.py."""

import sys
from dataclasses import dataclass, field

import numpy as np
from datasets import load_dataset
from transformers import (
    AutoTokenizer,
    DataCollatorForSeq2Seq,
    HfArgumentParser,
    Seq2SeqTrainer,
    Seq2SeqTrainingArguments,
    T5Config,
    T5ForConditionalGeneration,
    set_seed,
)


@dataclass
class OwnArguments:
    tokenizer_name: str = field()
    train_file: str = field()


def main():
    parser = HfArgumentParser((OwnArguments, Seq2SeqTrainingArguments))
    own_args, training_args = parser.parse_args_into_dataclasses(sys.argv[1:])
    set_seed(training_args.seed)
    dataset = load_dataset("csv", data_files=own_args.train_file, split="train")
    tokenizer = AutoTokenizer.from_pretrained(own_args.tokenizer_name)
    end = tokenizer.eos_token_id
    tokenizer.pad_token = tokenizer.eos_token
    sizes = {"d_model": 16, "d_kv": 8, "d_ff": 32, "num_layers": 1, "num_heads": 2}
    ends = {"pad_token_id": end, "eos_token_id": end, "decoder_start_token_id": end}
    model = T5ForConditionalGeneration(T5Config(vocab_size=len(tokenizer), **sizes, **ends))

    def preprocess_function(examples):
        model_inputs = tokenizer(examples["source"], max_length=16, truncation=True)
        model_inputs["labels"] = tokenizer(text_target=examples["target"], max_length=8, truncation=True)["input_ids"]
        return model_inputs

    with training_args.main_process_first(desc="train dataset map pre-processing"):
        dataset = dataset.map(preprocess_function, batched=True, remove_columns=dataset.column_names)

    def compute_metrics(eval_preds):
        preds, _ = eval_preds
        preds = np.where(preds != -100, preds, tokenizer.pad_token_id)
        return {"gen_len": float(np.mean([np.count_nonzero(pred != tokenizer.pad_token_id) for pred in preds]))}

    training_args.generation_max_length = 8
    trainer = Seq2SeqTrainer(
        model=model,
        args=training_args,
        train_dataset=dataset,
        eval_dataset=dataset.select(range(16)),
        processing_class=tokenizer,
        data_collator=DataCollatorForSeq2Seq(tokenizer, model=model, label_pad_token_id=-100),
        compute_metrics=compute_metrics,
    )
    trainer.train()
    trainer.save_model()
    trainer.save_state()
    trainer.save_metrics("eval", trainer.evaluate(metric_key_prefix="eval"))
    trainer.predict(dataset.select(range(4)), metric_key_prefix="predict")


if __name__ == "__main__":
    main()
