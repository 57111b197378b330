"""Keep the empty reasoning block that a chat template inserts out of the loss.

Qwen3's template puts `<think></think>` before an answer without reasoning. A model that is trained to predict this
block stops thinking. The block stays in the input, as it is at inference with `enable_thinking=False`.
"""

import re
from typing import Any

from datasets import Features, Json, concatenate_datasets

from decent_opt.recipes.support.chat_messages import Message
from decent_opt.recipes.support.chat_templates import render_sample

EMPTY_BLOCK = re.compile(r"<think>\s*</think>\n*")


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


def _thinking_option(row: dict[str, Any]) -> dict[str, Any]:
    options = row.get("chat_template_kwargs", {})
    # In an answer of several messages, the template puts the block before the last one, which no prompt can reach.
    if all(len(row[side]) == 1 and not _has_own_block(row[side][0]) for side in ("chosen", "rejected")):
        options = {"enable_thinking": False} | options
    return {"chat_template_kwargs": options}


def _has_own_block(message: Message) -> bool:
    return bool(message.get("reasoning_content")) or "</think>" in message["content"]
