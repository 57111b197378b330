"""An ordinary TRL script, the same in every run. It fine-tunes on ./train.json and evaluates on ./eval.json."""

from datasets import Dataset
from transformers import AutoModelForCausalLM
from trl import ModelConfig, SFTConfig, SFTTrainer, TrlParser, get_peft_config


def main() -> None:
    arguments, model_arguments = TrlParser((SFTConfig, ModelConfig)).parse_args_and_config()
    model = AutoModelForCausalLM.from_pretrained(model_arguments.model_name_or_path, dtype=model_arguments.dtype)
    trainer = SFTTrainer(
        model,
        arguments,
        train_dataset=Dataset.from_json("train.json"),
        eval_dataset=Dataset.from_json("eval.json"),
        peft_config=get_peft_config(model_arguments),
    )
    trainer.train()


if __name__ == "__main__":
    main()
