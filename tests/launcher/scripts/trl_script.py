"""An unmodified script that makes the calls of TRL's sft.py and dpo.py: `trl_script.py SFT ...`."""

import sys

import trl
from datasets import load_dataset
from trl import DatasetMixtureConfig, ModelConfig, ScriptArguments, TrlParser, get_peft_config, get_quantization_config


def main(kind, script_args, training_args, model_args):
    training_args.model_init_kwargs = {
        "revision": model_args.model_revision,
        "attn_implementation": model_args.attn_implementation,
        "dtype": model_args.dtype,
    }
    dataset = load_dataset(script_args.dataset_name)
    trainer = getattr(trl, f"{kind}Trainer")(
        model=model_args.model_name_or_path,
        args=training_args,
        train_dataset=dataset[script_args.dataset_train_split],
        eval_dataset=dataset[script_args.dataset_test_split] if training_args.eval_strategy != "no" else None,
        quantization_config=get_quantization_config(model_args),
        peft_config=get_peft_config(model_args),
    )
    trainer.train()
    trainer.accelerator.print("Training completed.")
    trainer.save_model(training_args.output_dir)
    trainer.save_state()


if __name__ == "__main__":
    kind = sys.argv.pop(1)
    parser = TrlParser((ScriptArguments, getattr(trl, f"{kind}Config"), ModelConfig, DatasetMixtureConfig))
    main(kind, *parser.parse_args_and_config(fail_with_unknown_args=False)[:3])
