"""Tokenize the rows of `chat_dataset` as TRL does, to set their labels, and to find the rows that it would cut."""

import json
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np

from decent_opt.recipes.support.chat_messages import Message
from decent_opt.recipes.support.reasoning import EMPTY_BLOCK

NO_LOSS = -100


def with_labels(chats: Any, tokenizer: Any, arguments: Any, masks_empty_blocks: bool) -> Any:
    """Return SFT data with `input_ids` and `labels`, which `SFTTrainer` keeps.

    TRL would treat all rows like the first, and masking its result would miss the blocks that truncation has cut.
    """
    tokenize = partial(
        _tokenize,
        tokenizer=tokenizer,
        assistant_only=arguments.assistant_only_loss,
        completion_only=arguments.completion_only_loss is not False,
        masks_empty_blocks=masks_empty_blocks,
    )
    return chats.map(tokenize, num_proc=arguments.dataset_num_proc, desc="Tokenizing")


def measure_rows(dataset: Any, tokenizer: Any, arguments: Any) -> tuple[Any, Any]:
    """Return two arrays: each row's number of tokens, and the position at which its first answer begins."""
    measure = partial(_measure, tokenizer=tokenizer, assistant_only=getattr(arguments, "assistant_only_loss", False))
    sizes = dataset.map(
        measure, remove_columns=dataset.column_names, num_proc=arguments.dataset_num_proc, desc="Checking lengths"
    )
    return np.asarray(sizes.data["length"]), np.asarray(sizes.data["start"])


def _tokenize(
    row: dict[str, Any], tokenizer: Any, assistant_only: bool, completion_only: bool, masks_empty_blocks: bool
) -> dict[str, list[int]]:
    prompt, (answer,) = _split(row)
    messages = prompt + answer
    encoded = _apply(tokenizer, row, messages, return_assistant_tokens_mask=assistant_only)
    tokens = encoded["input_ids"]
    has_loss = encoded["assistant_masks"] if assistant_only else [1] * len(tokens)
    if completion_only and prompt:
        start = _common_length(_apply(tokenizer, row, prompt, add_generation_prompt=True)["input_ids"], tokens)
        has_loss[:start] = [0] * start

    # An empty block that the data spells out is meant to be learned, for example after "/no_think".
    is_spelled_out = any(EMPTY_BLOCK.match(turn["content"]) for turn in messages if turn["role"] == "assistant")
    if masks_empty_blocks and not is_spelled_out:
        text = _apply(tokenizer, row, messages, tokenize=False)
        for block in EMPTY_BLOCK.finditer(text):
            if tokenizer.is_fast:  # Only these map characters to tokens.
                positions = {encoded.char_to_token(index) for index in range(*block.span())} - {None}
            else:
                positions = set(range(*(len(tokenizer.tokenize(text[:end])) for end in block.span())))
            for position in positions:
                has_loss[position] = 0
    labels = [token if is_trained else NO_LOSS for token, is_trained in zip(tokens, has_loss, strict=True)]
    return {"input_ids": tokens, "labels": labels}


def _measure(row: dict[str, Any], tokenizer: Any, assistant_only: bool) -> dict[str, int]:
    has_loss = []
    if "tools" not in row:  # raw text
        end = tokenizer.eos_token or ""
        prompt = row.get("prompt", "")
        texts = [prompt, *(prompt + row[name].removesuffix(end) + end for name in row if name != "prompt")]
        has_start = bool(tokenizer.bos_token) and texts[-1].startswith(tokenizer.bos_token)
        prompt_ids, *sequences = tokenizer(texts, add_special_tokens=not has_start, verbose=False)["input_ids"]
    else:
        prompt, answers = _split(row)
        question = prompt or _first_prompt(answers[0])
        prompt_ids = question and _apply(tokenizer, row, question, add_generation_prompt=True)["input_ids"]
        if "labels" in row:
            sequences = [row["input_ids"]]
            has_loss = [label != NO_LOSS for label in row["labels"]]
        else:
            chats = [_apply(tokenizer, row, prompt + a, return_assistant_tokens_mask=assistant_only) for a in answers]
            sequences = [chat["input_ids"] for chat in chats]
            has_loss = chats[0].get("assistant_masks", [])
    start = min(_common_length(prompt_ids, tokens) for tokens in sequences)
    start = next((position for position in range(start, len(has_loss)) if has_loss[position]), start)
    return {"length": max(map(len, sequences)), "start": start}


def _split(row: dict[str, Any]) -> tuple[list[Message], list[list[Message]]]:
    """Return a chat's prompt, which is empty for a whole conversation, and each of its continuations."""
    if "messages" in row:
        cut = row.get("prompt_length", 0)
        return row["messages"][:cut], [row["messages"][cut:]]
    return row["prompt"], [row[name] for name in ("completion", "chosen", "rejected") if name in row]


def _first_prompt(messages: list[Message]) -> list[Message]:
    """Return the messages before the first reply to the user. A greeting of the assistant is no reply."""
    roles = [message["role"] for message in messages]
    return next((messages[:at] for at, role in enumerate(roles) if role == "assistant" and "user" in roles[:at]), [])


def _apply(tokenizer: Any, row: dict[str, Any], messages: list[Message], **options: Any) -> Any:
    options |= {"tools": json.loads(row["tools"] or "null")} | row.get("chat_template_kwargs", {})
    return tokenizer.apply_chat_template(messages, return_dict=options.get("tokenize", True), **options)


def _common_length(prompt: Sequence[int], tokens: Sequence[int]) -> int:
    """Return where a completion begins. As in TRL, that is the first difference from the prompt's own tokens."""
    pairs = enumerate(zip(prompt, tokens, strict=False))
    return next((position for position, (first, second) in pairs if first != second), min(len(prompt), len(tokens)))
