"""The demo's job: fine-tune BERT-Tiny to predict masked words of the King James Bible."""

from typing import Any

import torch
import transformers
from torch import Tensor, nn
from transformers import AutoTokenizer, BertForMaskedLM

from decent_opt.recipes.support.models import pretrained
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
        ConfigError: If the text is not installed, or the model cannot be loaded.
    """
    text = read_text()[:CHARACTERS]
    transformers.logging.set_verbosity_error()  # It would list the weights that this job does not use.
    transformers.logging.disable_progress_bar()
    bert = pretrained(BertForMaskedLM, MODEL, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
    tokenizer = pretrained(AutoTokenizer, MODEL)

    ids = torch.tensor(tokenizer(text, add_special_tokens=False, verbose=False).input_ids)
    sequences = nn.functional.pad(ids.unfold(0, CONTEXT - 2, CONTEXT - 2), (1, 1), value=tokenizer.sep_token_id)
    sequences[:, 0] = tokenizer.cls_token_id
    tokens = torch.cat([sequences.flatten(), torch.tensor(tokenizer.all_special_ids)]).unique()
    order = torch.randperm(len(sequences), generator=torch.Generator().manual_seed(0))
    return MaskedLM(bert, tokens, tokenizer.mask_token_id), torch.searchsorted(tokens, sequences[order])


def _in_float32(module: nn.Module, inputs: Tensor) -> Any:
    """Call a module in float32 even if FSDP2 has gathered its weights in bf16, which is very slow on most CPUs."""
    return torch.func.functional_call(module, {name: p.float() for name, p in module.named_parameters()}, inputs)
