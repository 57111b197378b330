"""A tiny encoder and data that tiny models learn in a few steps; and a recipe's command line as a rank of the pool."""

from __future__ import annotations

import csv
import importlib
import io
import json
import math
import os
import random
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch import Tensor

from decent_opt.recipes.support.labelled import Labelled, load_images
from decent_opt.recipes.support.models import new_model
from decent_opt.recipes.support.text import Corpus, load_corpus
from decent_opt.testing import seeded
from tests.integrations.hugging_face.environment import launched

FILLERS = ("the", "a", "of", "and", "in", "on")
TOPICS = {"food": ("bread", "salt", "soup"), "sky": ("star", "moon", "cloud"), "sport": ("ball", "goal", "team")}
SHARES = (5, 3, 2)  # so that always answering with the largest class is a baseline
NUMBERS = {"one": "un", "two": "deux", "three": "trois", "four": "quatre", "five": "cinq", "six": "six"}


def texts(count: int, seed: int) -> list[tuple[str, str]]:
    """(text, label): half of a text's words are of its topic."""
    rng = random.Random(seed)
    rows = []
    for _ in range(count):
        (topic,) = rng.choices(list(TOPICS), SHARES)
        words = [rng.choice(rng.choice((FILLERS, TOPICS[topic]))) for _ in range(8)]
        rows.append((" ".join(words), topic))
    return rows


def pairs(count: int, seed: int) -> list[tuple[str, str]]:
    """(English number, French number)."""
    return random.Random(seed).choices(list(NUMBERS.items()), k=count)


def write_csv(file: Path, columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    with file.open("w", encoding="utf-8", newline="") as lines:
        csv.writer(lines).writerows([columns, *rows])
    return str(file)


def write_lines(file: Path, rows: Iterable[dict[str, Any]]) -> str:
    file.write_text("".join(f"{json.dumps(row)}\n" for row in rows), "utf-8")
    return str(file)


def chat_tokenizer() -> Any:
    """Return a tokenizer for the words of NUMBERS. Like Gemma 2's, its chat template rejects system messages."""
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    words = ["<unk>", "<pad>", "<end>", "user", "assistant", *sorted({*NUMBERS, *NUMBERS.values()})]
    tokenizer = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, "<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    template = (
        "{% for message in messages %}"
        "{% if message.role == 'system' %}{{ raise_exception('System role not supported') }}{% endif %}"
        "{{ message.role }} {{ message.content }} <end> {% endfor %}"
        "{% if add_generation_prompt %}assistant {% endif %}"
    )
    return PreTrainedTokenizerFast(
        tokenizer_object=tokenizer,
        unk_token="<unk>",
        pad_token="<pad>",
        eos_token="<end>",
        chat_template=template,
        model_input_names=["input_ids", "attention_mask"],
    )


def write_chat_model(folder: Path) -> str:
    """Save an untrained Llama with `chat_tokenizer`."""
    tokenizer = chat_tokenizer()
    with seeded(0):
        new_model("llama", 1, 64, 4, 32, tokenizer).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return str(folder)


def write_text(folder: Path) -> str:
    """Lines that a tiny language model learns."""
    file = folder / "text.txt"
    file.write_text("".join(f"{i} green bottles, {i % 9} hanging on wall {i % 5}.\n" for i in range(1500)), "utf-8")
    return str(file)


def write_language_model(folder: Path, file: str, cache: Path) -> str:
    """A GPT-2 that knows nothing, with the tokenizer of this text."""
    corpus = load_corpus([file], 300, cache=cache)
    with seeded(0):
        new_model("gpt2", 1, 32, 4, 16, corpus.tokenizer).save_pretrained(folder)
    corpus.tokenizer.save_pretrained(folder)
    return str(folder)


def write_encoder(folder: Path) -> str:
    """A BERT of one layer, which knows nothing, with a classifier for two classes that no test has."""
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import BertConfig, BertForSequenceClassification, PreTrainedTokenizerFast

    special = {f"{name}_token": f"[{name.upper()}]" for name in ("pad", "unk", "cls", "sep", "mask")}
    words = [*special.values(), *FILLERS, *(word for topic in TOPICS.values() for word in topic)]
    tokenizer = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, "[UNK]"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, **special).save_pretrained(folder)
    config = BertConfig(
        vocab_size=len(words), hidden_size=32, num_hidden_layers=1, num_attention_heads=2, intermediate_size=32,
        max_position_embeddings=16, initializer_range=0.2,
    )  # fmt: skip
    with seeded(0):
        BertForSequenceClassification(config).save_pretrained(folder)
    return str(folder)


def write_images(folder: Path) -> str:
    """Train and test folders with three classes of 8 x 8 images: a bright half, which half says the class."""
    from PIL import Image

    generator = torch.Generator().manual_seed(0)
    for part, counts in (("train", (60, 40, 30)), ("test", (32, 20, 12))):
        for name, count in zip(("bottom", "left", "top"), counts, strict=True):
            target = folder / part / name
            target.mkdir(parents=True)
            for number in range(count):
                pixels = torch.rand(8, 8, generator=generator) * 100
                half = {"top": pixels[:4], "bottom": pixels[4:], "left": pixels[:, :4]}[name]
                half += 100
                Image.fromarray(pixels.to(torch.uint8).numpy()).save(target / f"{number}.png")
    return str(folder)


def as_flags(options: Mapping[str, Any]) -> list[str]:
    """Spell options as the flags of a recipe that does not use the Trainer."""
    return [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]


def start(rank: int, recipe: str, flags: Sequence[str]) -> str:
    """Run a recipe's `main` as a rank that torchrun has started; what it printed, or the sentence it ended with."""
    module = importlib.import_module(f"decent_opt.recipes.{recipe}")
    printed = io.StringIO()
    # The ranks are one machine's, as far as who goes first is concerned.
    with launched(), mock.patch.dict(os.environ, LOCAL_RANK=str(rank)), redirect_stdout(printed):
        try:
            module.main(flags)
        except SystemExit as end:
            return str(end.code)
    return printed.getvalue()


def saved(folder: Path) -> dict[str, Any]:
    """The numbers of the one run in a recipe's output folder, whose picture is there, too."""
    assert (folder / "report.png").read_bytes().startswith(b"\x89PNG")
    (numbers,) = json.loads((folder / "report.json").read_text("utf-8"))
    return numbers


def frequencies(known: Sequence[Any], seen: Sequence[Any]) -> float:
    """The loss of a model that knows how frequent the known things are and nothing else, on those that are seen."""
    counts = Counter(known)
    return -sum(math.log(max(counts[thing], 0.5) / len(known)) for thing in seen) / len(seen)


def majority(examples: Labelled) -> float:
    """The accuracy of a model that always predicts the largest class."""
    return float(examples.labels.bincount().max()) / len(examples)


def unigram(corpus: Corpus, windows: Tensor) -> float:
    """The loss of a language model that knows how frequent tokens are and nothing else, on windows of text."""
    return frequencies(corpus.train.tolist(), windows.flatten().tolist())


@torch.no_grad()
def check_language_model(folder: Path, loss: float, corpus: Corpus, windows: Tensor) -> None:
    """A run that ended at this loss has learned more than how frequent tokens are, and its checkpoint has the loss."""
    from transformers import AutoModelForCausalLM

    assert loss < unigram(corpus, windows)
    model = AutoModelForCausalLM.from_pretrained(folder).eval()
    assert abs(float(model(input_ids=windows, labels=windows).loss) - loss) < 1e-4


@torch.no_grad()
def score(answer: Callable[[Any], Tensor], inputs: Sequence[Any], labels: Sequence[int]) -> tuple[float, float]:
    """(loss, accuracy) of a model that takes one example at a time."""
    logits = torch.cat([answer(x) for x in inputs])
    loss = torch.nn.functional.cross_entropy(logits, torch.tensor(labels))
    return float(loss), float((logits.argmax(1) == torch.tensor(labels)).float().mean())


def score_of(model: Any, images: str, side: int = 0) -> tuple[float, float]:
    """Loss and accuracy on the test, one image at a time."""
    _, test = load_images(images, side)
    pixels = list((test[torch.arange(len(test))].inputs - 0.5) / 0.5)
    return score(lambda image: model.eval()(pixel_values=image[None]).logits, pixels, test.labels.tolist())
