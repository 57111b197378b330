"""Convert rows of preference data, each with a chosen and a rejected answer, for TRL's DPOTrainer."""

import re
import unicodedata
from dataclasses import replace
from itertools import takewhile
from typing import Any

from decent_opt.recipes.support.chat_fields import Fields
from decent_opt.recipes.support.chat_formats import (
    CONVERSATIONS,
    PROMPTS,
    Chat,
    RawText,
    assemble,
    check_no_media,
    raw_text,
    take_prompt,
    take_side,
    transcript_messages,
)

# The keys of the better and the worse answer.
SIDES = (
    ("chosen", "rejected"),
    ("preferred_output", "non_preferred_output"),
    ("chosen_response", "rejected_response"),
    ("response", "rejected_response"),
)
PROMPT_KEYS = ("prompt", *CONVERSATIONS, *PROMPTS, "input")
# The end of a word, or a letter of a script without spaces, such as Thai, Japanese and Chinese.
_WORD = re.compile(r"\w\W|[\u0e00-\u0eff\u3040-\u9fff]")


def to_preference(row: dict[str, Any]) -> Chat:
    """Convert a row whose `chosen` and `rejected` are either answers to its prompt or two whole conversations.

    Raises:
        ValueError: The row is not a valid pair.
    """
    fields = Fields(row)
    if isinstance(fields.get("input"), dict) and "messages" in fields["input"]:  # OpenAI nests the prompt and tools.
        fields.update(Fields(fields.pop("input")))
    sides = next((pair for pair in SIDES if all(side in fields for side in pair)), None)
    if sides is None:
        raise ValueError(
            f"a row must have 'chosen' and 'rejected', got values only for {list(fields)}; name yours with "
            "--map_columns chosen=NAME rejected=NAME"
        )
    if fields[sides[0]] == fields[sides[1]]:
        raise ValueError(f"{sides[0]!r} and {sides[1]!r} must have different answers, got the same")
    prompt_key = fields.first_of(PROMPT_KEYS)
    if prompt_key is None and (texts := raw_text(fields, chosen=sides[0], rejected=sides[1])):
        null_key = Fields(dict.fromkeys(row, "")).first_of(PROMPT_KEYS)
        if not transcript_messages(texts.columns["chosen"]):
            if null_key:
                raise ValueError(f"{null_key!r} must be a non-empty text, got None")
            fields.check_spelling(*PROMPT_KEYS)
        return _pair_of_texts(fields, texts)
    pair = _pair(_conversation(fields, prompt_key, sides[0]), _conversation(fields, prompt_key, sides[1]))
    raw = raw_text(fields, prompt=prompt_key, chosen=sides[0], rejected=sides[1]) if prompt_key else None
    return replace(pair, ignored=fields.unused(), raw=raw)


def _conversation(fields: Fields, prompt_key: str | None, side: str) -> Chat:
    """Return the prompt with one of its two answers."""
    try:
        answer = take_side(fields, side, "assistant")
        opener = next((message["role"] for message in answer if message["role"] != "system"), None)
        if opener == "user":
            return assemble(fields, answer, None)
        if prompt_key is None:
            raise ValueError(f"an answer must come with a 'prompt', got the keys {list(fields)}")
        prompt = take_prompt(fields, prompt_key)
        if prompt_key in CONVERSATIONS and prompt[-1]["role"] == "assistant":
            raise ValueError(f"{prompt_key!r} must end before the answer, got a last message of the assistant")
        return assemble(fields, prompt, answer)
    except ValueError as error:
        raise ValueError(f"with {side!r}, {error}") from None


def _pair(chosen: Chat, rejected: Chat) -> Chat:
    """Split two conversations into their prompt and the two answers."""
    pairs = enumerate(zip(chosen.messages, rejected.messages, strict=False))
    cut = next((index for index, (first, second) in pairs if first != second), None)
    if chosen.prompt_length and rejected.prompt_length and chosen.messages != rejected.messages:
        cut = chosen.prompt_length  # As in TRL, the answers to an explicit prompt may begin alike.
    if cut is None:
        raise ValueError("'chosen' and 'rejected' must have different answers, got the same")
    if cut == 0 or any(chat.messages[cut]["role"] != "assistant" for chat in (chosen, rejected)):
        raise ValueError(f"'chosen' and 'rejected' must share a prompt, got a difference in message {cut + 1}")
    return replace(chosen, prompt_length=cut, rejected=rejected.messages[cut:])


def _pair_of_texts(fields: Fields, texts: RawText) -> Chat:
    """Convert two texts that begin with their prompt, as those of HH-RLHF do."""
    from trl import extract_prompt

    check_no_media(fields)
    chosen, rejected = texts.columns.values()
    shared = takewhile(lambda letters: letters[0] == letters[1], zip(chosen, rejected, strict=False))
    letters = "".join(letter for letter, _ in shared if not _continues_word(letter))
    if len(_WORD.findall(letters)) < 2:  # Unrelated answers often share one word.
        raise ValueError(f"an answer must come with a 'prompt' or begin with it, got the keys {list(fields)}")
    split: Any = extract_prompt({"chosen": chosen, "rejected": rejected})
    raw = replace(texts, columns=split, has_implicit_prompt=True)
    better = transcript_messages(chosen)
    worse = transcript_messages(rejected)
    have_answers = all(turns and turns[-1]["role"] == "assistant" for turns in (better, worse))
    if have_answers and better[:-1] == worse[:-1]:
        chat = assemble(fields, better[:-1], better[-1:], raw)
        return replace(chat, rejected=worse[-1:], ignored=chat.ignored & raw.ignored)
    return Chat([], None, None, rejected=[], raw=raw)


def _continues_word(letter: str) -> bool:
    """Return whether a character is an apostrophe or a combining mark, such as a vowel sign in Hindi."""
    return letter in "'\u2019" or unicodedata.category(letter).startswith("M")
