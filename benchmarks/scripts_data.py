"""Texts and new models for the scripts that `benchmarks/scripts.py` runs, as files in the folder where they start.

The texts are those of the recipes: the King James text in pieces of a few words, and news items of 8 topics.
"""

from __future__ import annotations

import json
import random
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer, models, pre_tokenizers, processors, trainers
from transformers import BertConfig, BertModel, PreTrainedTokenizerFast, T5Config, T5ForConditionalGeneration

from decent_opt.recipes.labelled import load_texts
from decent_opt.recipes.models import new_model
from decent_opt.recipes.pieces import read_text
from decent_opt.recipes.text import load_corpus, split
from decent_opt.recipes.text_classification import default_model
from decent_opt.testing import seeded

Row = dict[str, Any]
PARTS = {"train": 8000, "test": 1000}  # rows at most
CONTEXT = 128
# What Accelerate's nlp_example.py names: a folder of this name goes before what is on the hub.
ENCODER, PAIRS = "bert-base-cased", "nyu-mll/glue"
PAIRS_CONFIG = """---
configs:
- config_name: mrpc
  data_files:
  - {split: train, path: train.json}
  - {split: validation, path: test.json}
---
"""


def write_all(folder: Path) -> None:
    """All that the scripts read."""
    for part, text in zip(PARTS, split(read_text()), strict=True):
        write(folder / "lines", part, ({"text": " ".join(words)} for words in pieces(text, 48, PARTS[part])))
        write(folder / "openings", part, map(opening, pieces(text, 8, PARTS[part])))
        write(folder / "orders", part, map(preference, pieces(text, 12, PARTS[part])))
    for part, news in zip(PARTS, load_texts(), strict=True):
        rows = [(text.split(), news.names[label]) for text, label in zip(news.inputs, news.labels, strict=True)]
        random.Random(0).shuffle(rows)
        write(folder / "topics", part, ({"text": " ".join(words[:24]), "label": label} for words, label in rows))
        write(folder / PAIRS, part, islice(pairs(rows), 1000))
    (folder / PAIRS / "README.md").write_text(PAIRS_CONFIG, "utf-8")
    (folder / "MiniLM").symlink_to(default_model())
    with seeded(0):
        write_models(folder)


def write(folder: Path, part: str, rows: Iterable[Row]) -> None:
    """A line of JSON a row."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / f"{part}.json").write_text("".join(f"{json.dumps(row)}\n" for row in rows), "utf-8")


def pieces(text: str, length: int, most: int) -> list[list[str]]:
    """Pieces of so many words from all over the text, in random order."""
    words = text.split()
    starts = range(0, len(words) - length + 1, length)
    return [words[start : start + length] for start in random.Random(0).sample(starts, min(most, len(starts)))]


def opening(words: list[str]) -> Row:
    """A text and its summary."""
    return {"text": " ".join(words), "opening": " ".join(words[:4])}


def preference(words: list[str]) -> Row:
    """A beginning; how it goes on is preferred to the same words from the last to the first."""
    prompt, rest = words[:5], words[5:]
    return {"prompt": " ".join(prompt), "chosen": f" {' '.join(rest)}", "rejected": f" {' '.join(rest[::-1])}"}


def pairs(news: list[tuple[list[str], str]]) -> Iterator[Row]:
    """News of a company's earnings beside other such news, or beside news of another topic."""
    earnings, others = ([" ".join(words[:12]) for words, label in news if (label == "earn") == same] for same in (1, 0))
    for number, (first, other) in enumerate(zip(earnings, others, strict=False)):
        same = number % 2
        second = earnings[number - 1] if same else other
        yield {"sentence1": first, "sentence2": second, "label": same, "idx": number}


def write_models(folder: Path) -> None:
    """A GPT-2 and a T5 on the King James text's tokens, and a BERT on the words of the news."""
    tokenizer = load_corpus().tokenizer
    new_model("gpt2", 2, 128, 4, CONTEXT, tokenizer).save_pretrained(folder / "gpt2")
    end = tokenizer.eos_token_id
    sizes = {"vocab_size": len(tokenizer), "d_model": 96, "d_kv": 24, "d_ff": 192, "num_layers": 2, "num_heads": 4}
    t5 = T5Config(**sizes, dropout_rate=0.0, pad_token_id=end, eos_token_id=end, decoder_start_token_id=end)
    T5ForConditionalGeneration(t5).save_pretrained(folder / "t5")
    for name in ("gpt2", "t5"):
        tokenizer.save_pretrained(folder / name)

    rows = map(json.loads, (folder / "topics" / "train.json").read_text("utf-8").splitlines())
    words = word_tokenizer(row["text"] for row in rows)
    words.save_pretrained(folder / ENCODER)
    bert = BertConfig(
        vocab_size=len(words), hidden_size=64, num_hidden_layers=2, num_attention_heads=4, intermediate_size=128,
        max_position_embeddings=CONTEXT, pad_token_id=words.pad_token_id,
    )  # fmt: skip
    BertModel(bert).save_pretrained(folder / ENCODER)  # the scripts add a classifier


def word_tokenizer(texts: Iterable[str]) -> PreTrainedTokenizerFast:
    """The most frequent words of these texts; pairs of texts are put together as BERT's are."""
    special = {f"{name}_token": f"[{name.upper()}]" for name in ("pad", "unk", "cls", "sep", "mask")}
    tokenizer = Tokenizer(models.WordLevel(unk_token="[UNK]"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    trainer = trainers.WordLevelTrainer(vocab_size=1500, special_tokens=list(special.values()), show_progress=False)
    tokenizer.train_from_iterator(texts, trainer)
    marks = [(mark, tokenizer.token_to_id(mark)) for mark in ("[CLS]", "[SEP]")]
    tokenizer.post_processor = processors.TemplateProcessing(
        single="[CLS] $A [SEP]", pair="[CLS] $A [SEP] $B:1 [SEP]:1", special_tokens=marks
    )
    names = ["input_ids", "token_type_ids", "attention_mask"]
    return PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, model_max_length=CONTEXT, model_input_names=names, **special
    )
