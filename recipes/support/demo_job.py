"""The demo's job: fine-tune BERT-Tiny to predict masked words of the King James Bible."""

from typing import Any

import huggingface_hub
import torch
import transformers
from torch import Tensor, nn
from transformers import AutoTokenizer, BertForMaskedLM

from decent_opt.errors import ConfigError
from decent_opt.recipes.support.text import read_text

MODEL = "google/bert_uncased_L-2_H-128_A-2"
CHARACTERS = 1_200_000  # of the text, which is enough for the default number of steps
CONTEXT = 64
MASKED = slice(2, None, 6)  # the positions that the model predicts


class MaskedLM(nn.Module):
    """BERT with embeddings only for `tokens`. The whole vocabulary would be nine tenths of the model."""

    def __init__(self, bert: BertForMaskedLM, tokens: Tensor, mask_id: int) -> None:
        super().__init__()
        self.encoder = bert.bert
        self.transform = bert.cls.predictions.transform
        self.bias = nn.Parameter(bert.cls.predictions.bias.detach()[tokens])
        embeddings = self.encoder.embeddings.word_embeddings
        embeddings.weight = nn.Parameter(embeddings.weight.detach()[tokens])
        self.mask_id = tokens.tolist().index(mask_id)

    def forward(self, sequences: Tensor) -> Tensor:
        """Return the mean loss of predicting the masked tokens of `sequences` (count, context)."""
        inputs = sequences.clone()
        inputs[:, MASKED] = self.mask_id
        hidden = _in_float32(self.encoder, inputs).last_hidden_state[:, MASKED]
        embeddings = self.encoder.embeddings.word_embeddings.weight
        logits = nn.functional.linear(_in_float32(self.transform, hidden), embeddings.float(), self.bias.float())
        return nn.functional.cross_entropy(logits.flatten(0, 1), sequences[:, MASKED].flatten())


def load_job() -> tuple[MaskedLM, Tensor]:
    """Return the pretrained model, and the text as shuffled sequences (count, context).

    Raises:
        ConfigError: If the text is not installed, or the model cannot be downloaded.
    """
    text = read_text()[:CHARACTERS]
    # The libraries would list every retry, and the weights that this job does not use.
    huggingface_hub.logging.set_verbosity_error()
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    folder = _download()
    bert = BertForMaskedLM.from_pretrained(folder, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
    tokenizer = AutoTokenizer.from_pretrained(folder)

    ids = torch.tensor(tokenizer(text, add_special_tokens=False, verbose=False).input_ids)
    sequences = nn.functional.pad(ids.unfold(0, CONTEXT - 2, CONTEXT - 2), (1, 1), value=tokenizer.sep_token_id)
    sequences[:, 0] = tokenizer.cls_token_id
    tokens = torch.cat([sequences.flatten(), torch.tensor(tokenizer.all_special_ids)]).unique()
    order = torch.randperm(len(sequences), generator=torch.Generator().manual_seed(0))
    return MaskedLM(bert, tokens, tokenizer.mask_token_id), torch.searchsorted(tokens, sequences[order])


def _download() -> str:
    """Return the model's folder in the cache. Without a network, `from_pretrained` would retry for a minute."""
    try:
        return huggingface_hub.snapshot_download(MODEL, allow_patterns=["config.json", "*.safetensors", "vocab.txt"])
    except Exception as error:  # The Hub's client lets through the errors of its HTTP library, which varies.
        raise ConfigError(
            f"Could not download {MODEL} (18 MB) from the Hugging Face Hub ({type(error).__name__}), so check your "
            "connection and try again."
        ) from error


def _in_float32(module: nn.Module, inputs: Tensor) -> Any:
    """Call a module in float32 even if FSDP2 has gathered its weights in bf16, which is very slow on most CPUs."""
    return torch.func.functional_call(module, {name: p.float() for name, p in module.named_parameters()}, inputs)
