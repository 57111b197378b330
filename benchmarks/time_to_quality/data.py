"""The jobs' splits, batches and models. PROTOCOL.md credits their sources.

An example is a row of `context + 1` integers: the input tokens, followed by the next token or by the class.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn
from transformers import (
    AutoTokenizer,
    BertForMaskedLM,
    BertForSequenceClassification,
    GPT2Config,
    GPT2LMHeadModel,
    PreTrainedModel,
)

from benchmarks.time_to_quality.protocol import Job
from decent_opt.recipes.support.labelled import load_texts
from decent_opt.recipes.support.text import load_corpus

PAD, CLS, SEP, MASK = 0, 2, 3, 4  # BERT's special tokens in the reduced vocabulary
NO_DROPOUT = {"attn_pdrop": 0.0, "embd_pdrop": 0.0, "resid_pdrop": 0.0}  # of GPT-2
MASKED = slice(2, None, 6)  # the positions that a masked language model predicts


def prepare(job: Job) -> dict[str, Tensor]:
    """Return the splits "train", "validation" and "test", and the original ids of their "tokens"."""
    tokenizer = AutoTokenizer.from_pretrained(job.pretrained) if job.pretrained else None
    if job.classes:
        parts = []
        for texts in load_texts():
            encoded = tokenizer(texts.inputs, max_length=job.context, truncation=True, padding="max_length")
            parts.append(torch.column_stack([torch.tensor(encoded.input_ids), texts.labels]))
        ids = [part[:, :-1] for part in parts]
    else:
        corpus = load_corpus(vocabulary=job.vocabulary, tokenizer=tokenizer)
        parts = [text.unfold(0, job.context + 1, job.context + 1).clone() for text in (corpus.train, corpus.validation)]
        ids = parts

    tokens = torch.arange(job.vocabulary)
    if tokenizer is not None:
        # The embeddings would otherwise be nine tenths of these models, and most rows would never be used.
        counts = ids[0].flatten().bincount(minlength=len(tokenizer))
        counts[tokenizer.all_special_ids] = counts.max()
        tokens = counts.argsort(descending=True, stable=True)[: job.vocabulary].sort().values
        new_ids = torch.full_like(counts, tokens.tolist().index(tokenizer.unk_token_id))
        new_ids[tokens] = torch.arange(len(tokens))
        special = [tokenizer.pad_token_id, tokenizer.cls_token_id, tokenizer.sep_token_id, tokenizer.mask_token_id]
        assert tokenizer.mask_token is None or new_ids[special].tolist() == [PAD, CLS, SEP, MASK]
        for view in ids:
            view.copy_(new_ids[view])
    return split(*parts, job.validation_sequences) | {"tokens": tokens}


def split(train: Tensor, held_out: Tensor, validation_size: int) -> dict[str, Tensor]:
    """Drop the held-out examples whose input occurs earlier, and divide the rest at random."""
    seen = {tuple(inputs) for inputs in train[:, :-1].tolist()}
    kept = []
    for index in torch.randperm(len(held_out), generator=torch.Generator().manual_seed(0)).tolist():
        inputs = tuple(held_out[index, :-1].tolist())
        if inputs not in seen:
            seen.add(inputs)
            kept.append(index)
    return {"train": train, "validation": held_out[kept[:validation_size]], "test": held_out[kept[validation_size:]]}


def batches_of(job: Job, train: Tensor, seed: int, hosts: int, accumulate: int) -> Tensor:
    """Return the batches (optimizer steps, hosts, sequences, context + 1). Only the seed sets the examples' order."""
    count = job.steps * job.hosts * job.sequences
    generator = torch.Generator().manual_seed(seed)
    epochs = [torch.randperm(len(train), generator=generator) for _ in range(math.ceil(count / len(train)))]
    return train[torch.cat(epochs)[:count]].unflatten(0, (job.steps // accumulate, hosts, -1))


def model_of(job: Job, tokens: Tensor, seed: int) -> PreTrainedModel:
    """Load or initialize a job's model in float32, without dropout and with embeddings only for `tokens`."""
    torch.manual_seed(seed)
    if job.pretrained is None:
        sizes = {"n_embd": job.width, "n_layer": job.layers, "n_head": 4, "n_positions": job.context}
        vocabulary = {"vocab_size": len(tokens), "bos_token_id": 0, "eos_token_id": 0}
        config = GPT2Config(**sizes, **vocabulary, **NO_DROPOUT, activation_function="gelu", use_cache=False)
        return GPT2LMHeadModel(config)
    no_dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    if job.classes:
        model = BertForSequenceClassification.from_pretrained(job.pretrained, num_labels=job.classes, **no_dropout)
    else:
        model = BertForMaskedLM.from_pretrained(job.pretrained, **no_dropout)
    embeddings = model.get_input_embeddings()
    embeddings.weight = nn.Parameter(embeddings.weight.detach()[tokens])
    if not job.classes:
        head = model.cls.predictions
        head.bias = nn.Parameter(head.bias.detach()[tokens])
        head.decoder.bias = head.bias
        head.decoder.weight = embeddings.weight
        head.register_forward_pre_hook(lambda _, hidden: hidden[0][:, MASKED])
    return model.float().train()


def predict(job: Job, model: nn.Module, examples: Tensor) -> tuple[Tensor, Tensor]:
    """Return the logits (predictions, classes or tokens) and their targets."""
    inputs = examples[:, :-1]
    if job.classes:
        return model(inputs, attention_mask=inputs != PAD).logits, examples[:, -1]
    if job.pretrained:
        masked = inputs.clone()
        masked[:, MASKED] = MASK
        masked[:, 0] = CLS
        masked[:, -1] = SEP
        return model(masked).logits.flatten(0, 1).float(), inputs[:, MASKED].flatten()
    return model(inputs).logits.flatten(0, 1).float(), examples[:, 1:].flatten()
