"""Every form of a preference row gives the same prompt and answers."""

from __future__ import annotations

from typing import Any

import pytest

from decent_opt.recipes.support.chats import Chat
from decent_opt.recipes.support.preferences import to_preference

ASK = {"role": "user", "content": "Hi"}
GOOD = {"role": "assistant", "content": "Hello"}
BAD = {"role": "assistant", "content": "Go away"}


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": "Hi", "chosen": "Hello", "rejected": "Go away"},
        {"prompt": [ASK], "chosen": [GOOD], "rejected": [BAD]},
        {"chosen": [ASK, GOOD], "rejected": [ASK, BAD]},
        {"prompt": "Hi", "chosen": [ASK, GOOD], "rejected": [ASK, BAD], "messages": [ASK, GOOD]},
    ],
)
def test_all_forms_give_the_same_pair(row: dict[str, Any]) -> None:
    assert to_preference(row) == Chat([ASK, GOOD], 1, None, [BAD])


def test_earlier_turns_and_the_system_message_belong_to_the_prompt() -> None:
    pair = to_preference({"system": "Be kind.", "chosen": [ASK, BAD, ASK, GOOD], "rejected": [ASK, BAD, ASK, BAD]})
    assert (pair.prompt_length, pair.rejected) == (4, [BAD])


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"chosen": "Hello", "rejected": "Go away"}, "must come with a 'prompt'"),
        ({"chosen": "Hello", "rejected": "Hush"}, "must come with a 'prompt'"),
        ({"chosen": "I'm fine", "rejected": "I'm ill"}, "must come with a 'prompt'"),
        ({"chosen": "नमस्ते दोस्त", "rejected": "नमस्ते यार"}, "must come with a 'prompt'"),
        ({"promt": "Hi", "chosen": "It is so.", "rejected": "It is not."}, "spelled 'prompt', got 'promt'"),
        ({"questions": "Hi", "chosen": "这是猫", "rejected": "这是狗"}, "spelled 'question', got 'questions'"),
        ({"prompt": None, "chosen": "Hello", "rejected": "Hush"}, "'prompt' must be a non-empty text"),
        ({"Question": None, "chosen": "It is so.", "rejected": "It is not."}, "'question' must be a non-empty text"),
        ({"prompt": "Hi", "chosen": "Hello", "rejected": ""}, "with 'rejected', .* non-empty"),
        ({"prompt": "Hi", "chosen": "Hello", "rejected": "Hello"}, "must have different answers"),
        ({"chosen": [ASK, GOOD], "rejected": [ASK | {"content": "Bye"}, BAD]}, "must share a prompt"),
    ],
)
def test_an_invalid_pair_is_rejected(row: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        to_preference(row)


@pytest.mark.parametrize(
    ("prompt", "row"),
    [("The sky is", {}), ("2+2=", {}), ("天空是", {}), ("\n\nHuman: Hi\n\nAssistant:", {"prompt": None})],
)
def test_texts_may_begin_with_their_prompt(prompt: str, row: dict[str, Any]) -> None:
    raw = to_preference(row | {"chosen": f"{prompt}4", "rejected": f"{prompt}5"}).raw
    assert raw is not None and raw.columns == {"prompt": prompt, "chosen": "4", "rejected": "5"}
