"""Keep the empty reasoning block that a chat template inserts out of the loss.

Qwen3's template puts `<think></think>` before an answer without reasoning. A model that is trained to predict this
block stops thinking. The block stays in the input, as it is at inference with `enable_thinking=False`.
"""

import json
import re
from functools import partial
from typing import Any

from datasets import Features, Json, concatenate_datasets

from decent_opt.recipes.support.chat_messages import Message
from decent_opt.recipes.support.chat_templates import render_sample

EMPTY_BLOCK = re.compile(r"<think>\s*</think>\n*")
NO_LOSS = -100


def inserts_empty_block(tokenizer: Any) -> bool:
    """Return whether the chat template adds an empty block to an answer without reasoning."""
    return bool(EMPTY_BLOCK.search(render_sample(tokenizer)))


def can_prompt_with_empty_block(tokenizer: Any) -> bool:
    """Return whether `enable_thinking=False` moves the empty block to the prompt, and changes no token of the chat."""
    chat = render_sample(tokenizer)
    prompt = render_sample(tokenizer, has_answer=False, enable_thinking=False)
    is_unchanged = render_sample(tokenizer, enable_thinking=False) == chat
    return is_unchanged and chat.startswith(prompt) and bool(EMPTY_BLOCK.search(prompt))


def with_empty_block_in_prompts(pairs: Any) -> Any:
    """Return DPO data in which the empty block belongs to the prompt wherever neither answer has reasoning."""
    # Only the options pass through `map`, which would round the numbers in the tool calls that it writes.
    options = pairs.map(
        _thinking_option,
        features=Features({"chat_template_kwargs": Json()}),
        remove_columns=pairs.column_names,
        desc="Moving empty reasoning to the prompts",
    )
    others = [name for name in pairs.column_names if name not in options.column_names]
    return concatenate_datasets([pairs.select_columns(others), options], axis=1)


def with_masked_labels(chats: Any, tokenizer: Any, arguments: Any, completion_only: bool) -> Any:
    """Return SFT data with the `input_ids` and `labels` that TRL would compute, but with the empty blocks masked.

    `SFTTrainer` keeps these columns. Masking its own result would miss the blocks that truncation or packing has cut.
    """
    tokenize = partial(
        _tokenize, tokenizer=tokenizer, assistant_only=arguments.assistant_only_loss, completion_only=completion_only
    )
    return chats.map(tokenize, num_proc=arguments.dataset_num_proc, desc="Tokenizing and masking empty reasoning")


def _thinking_option(row: dict[str, Any]) -> dict[str, Any]:
    options = row.get("chat_template_kwargs", {})
    # In an answer of several messages, the template puts the block before the last one, which no prompt can reach.
    if all(len(row[side]) == 1 and not _has_own_block(row[side][0]) for side in ("chosen", "rejected")):
        options = {"enable_thinking": False} | options
    return {"chat_template_kwargs": options}


def _has_own_block(message: Message) -> bool:
    return bool(message.get("reasoning_content")) or "</think>" in message["content"]


def _tokenize(row: dict[str, Any], tokenizer: Any, assistant_only: bool, completion_only: bool) -> dict[str, list[int]]:
    options = {"tools": json.loads(row["tools"] or "null")} | row.get("chat_template_kwargs", {})
    apply = partial(tokenizer.apply_chat_template, **options)
    messages = row["messages"] if "messages" in row else row["prompt"] + row["completion"]
    encoded = apply(messages, return_dict=True, return_assistant_tokens_mask=assistant_only)
    tokens = encoded["input_ids"]
    has_loss = encoded["assistant_masks"] if assistant_only else [1] * len(tokens)
    if completion_only and "prompt" in row:
        prompt = apply(row["prompt"], return_dict=True, add_generation_prompt=True)["input_ids"]
        for position, (prompt_token, token) in enumerate(zip(prompt, tokens, strict=False)):
            if prompt_token != token:  # As in TRL, the completion begins at the first difference.
                break
            has_loss[position] = 0

    # An empty block that the data spells out is meant to be learned, for example after "/no_think".
    if not any(EMPTY_BLOCK.match(message["content"]) for message in messages if message["role"] == "assistant"):
        for block in EMPTY_BLOCK.finditer(apply(messages, tokenize=False)):
            for position in {encoded.char_to_token(index) for index in range(*block.span())} - {None}:
                has_loss[position] = 0
    labels = [token if is_trained else NO_LOSS for token, is_trained in zip(tokens, has_loss, strict=True)]
    return {"input_ids": tokens, "labels": labels}
