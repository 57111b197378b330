"""Recognize text that already has a chat template, and check what a tokenizer's template does with a chat."""

import re
from contextlib import suppress
from dataclasses import replace
from textwrap import shorten
from typing import Any

from decent_opt.errors import ConfigError
from decent_opt.recipes.support.chat_formats import Chat, transcript_messages
from decent_opt.recipes.support.chat_messages import REASONING_NAMES

# The tokens that open a conversation in ChatML, Llama, Zephyr, Phi, DeepSeek, Mistral, GLM and Gemma.
_OPENING = re.compile(
    r"\s*(?:(?:<s>|<bos>)\s*)?(?:<[|\uff5c][^\s<>]+>|\[(?:INST|SYSTEM_PROMPT|gMASK)\]|<start_of_turn>)"
)
# The words that announce the answer in ChatML, Mistral, Zephyr, Alpaca, Guanaco and Vicuna.
_ENDINGS = ("<|im_start|>assistant", "[/INST]", "<|assistant|>", "### Response:", "### Assistant:", "ASSISTANT:")
_ADVICE = "choose another with --chat_template_path"


class Template:
    """The chat template of a tokenizer. Without a tokenizer, only the common templates are recognized."""

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer
        self._opening = _opening_tokens(tokenizer)
        self._parts: dict[Any, set[str]] = {}  # by the shape of a chat
        self.rendered: set[str] = set()  # the parts that it has rendered in any checked chat

    def opens(self, text: str) -> bool:
        """Return whether a text begins with a template's control token. A mere mention of one does not count."""
        return bool(_OPENING.match(text)) or text.lstrip().startswith(self._opening)

    def is_applied_to(self, prompt: str) -> bool:
        """Return whether a prompt is already formatted, with control tokens or with the speakers' names."""
        return self.opens(prompt) or prompt.rstrip().endswith(_ENDINGS) or len(transcript_messages(prompt)) > 1

    def check(self, chat: Chat) -> set[str]:
        """Return the names of a chat's parts. Raise `ValueError` if the template cannot render the chat."""
        if self._tokenizer is None:
            return set()
        if self._tokenizer.chat_template is None:
            raise ConfigError(
                f"--model must have a chat template, got {self._tokenizer.name_or_path!r}, which has none. Choose an "
                "instruction-tuned model, pass a Jinja file or another model's name to sft as --chat_template_path, "
                "or train on plain strings with --text_format raw."
            )
        if chat.rejected:
            other = chat.messages[: chat.prompt_length] + chat.rejected
            return self.check(replace(chat, rejected=None)) | self.check(replace(chat, messages=other, rejected=None))
        # Templates depend on roles and keys, not on texts, so one chat of each shape is enough.
        turns = ((turn["role"], *filter(turn.get, turn)) for turn in chat.messages)
        shape = (bool(chat.tools), *chat.template_options, *turns)
        if shape in self._parts:
            return self._parts[shape]
        try:
            text = self._render(chat)
        except Exception as error:  # A template is a program, and can raise anything.
            raise ValueError(f"the chat template rejects it ({shorten(str(error), 150)}); {_ADVICE}") from None
        for message in chat.messages:
            if any(call["function"]["name"] not in text for call in message.get("tool_calls", [])):
                raise ValueError(f"the chat template would drop its tool calls; {_ADVICE}")
        copies = _changed_parts(chat)
        self.rendered |= {part for part in copies.keys() - self.rendered if not self._renders_as(copies[part], text)}
        return self._parts.setdefault(shape, set(copies))

    def _render(self, chat: Chat) -> str:
        options = {"tools": chat.tools} | chat.template_options
        return str(self._tokenizer.apply_chat_template(chat.messages, tokenize=False, **options))

    def _renders_as(self, chat: Chat, text: str) -> bool:
        with suppress(Exception):  # A template that rejects the change has read the part.
            return self._render(chat) == text
        return False


def is_metadata(part: str) -> bool:
    """Return whether a part that `Template.check` names is a key such as `id`, rather than something to learn."""
    return part.startswith("the '") and not part.startswith("the 'content'")


def render_sample(tokenizer: Any, has_answer: bool = True, **options: Any) -> str:
    """Return a chat of one question in a tokenizer's template, or "" if there is none that accepts it."""
    messages = [{"role": "user", "content": "Hi"}]
    if has_answer:
        messages.append({"role": "assistant", "content": "Hello"})
    with suppress(Exception):  # `Template.check` reports the error if the data causes it too.
        return str(
            tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=not has_answer, **options)
        )
    return ""


def _opening_tokens(tokenizer: Any) -> tuple[str, ...]:
    """Return the added tokens with which this tokenizer's conversations begin."""
    if tokenizer is None:
        return ()
    sample = render_sample(tokenizer).lstrip()
    starts = (sample, sample.removeprefix(tokenizer.bos_token or ""))
    tokens = filter(str.strip, tokenizer.get_added_vocab())
    return tuple(token for token in tokens if any(start.startswith(token) for start in starts))


def _changed_parts(chat: Chat) -> dict[str, Chat]:
    """Map the name of each part of a chat to a copy in which only that part differs."""
    parts: dict[str, tuple[str, tuple[str, ...]]] = {}
    for message in chat.messages:
        role = message["role"]
        for key in filter(message.get, message.keys() - {"role", "tool_calls", "tool_call_id"}):
            if key in REASONING_NAMES:
                parts[f"the reasoning of {role} messages"] = (role, REASONING_NAMES)
            else:
                parts[f"the {key!r} of {role} messages"] = (role, (key,))
    copies = {"the schemas of the tools": replace(chat, tools=None)} if chat.tools else {}
    for name, (role, keys) in parts.items():
        change = dict.fromkeys(keys, "a changed value")
        copies[name] = replace(
            chat, messages=[turn | change if turn["role"] == role else turn for turn in chat.messages]
        )
    return copies
