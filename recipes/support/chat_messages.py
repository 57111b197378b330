"""Convert the messages of chat data, with their reasoning and tool calls, to the form that chat templates expect."""

from datetime import date
from typing import Any

from decent_opt.recipes.support.chat_fields import Fields, decoded

Message = dict[str, Any]

# The names that OpenAI, ShareGPT and LLaMA-Factory use -> the role in a chat template.
ROLES = {
    "system": "system",
    "developer": "system",
    "user": "user",
    "human": "user",
    "assistant": "assistant",
    "gpt": "assistant",
    "chatgpt": "assistant",
    "model": "assistant",
    "function_call": "assistant",
    "tool": "tool",
    "function": "tool",
    "observation": "tool",
}
# The keys with which OpenAI, LLaMA-Factory, ms-swift and Axolotl exclude a message from the loss.
WEIGHTS = ("weight", "loss_weight", "loss", "train", "training")
REASONING_NAMES = ("reasoning_content", "reasoning", "thinking")  # in data, as a message's key or a part's type
REASONING_KEYS = ("reasoning_content", "thinking")  # Qwen3's template reads the first, and gpt-oss's the second.


def take_messages(fields: Fields, key: str) -> list[Message]:
    """Convert the list of messages, or the single message, under a key.

    Raises:
        ValueError: A message is invalid.
    """
    entries = [fields.take(key)] if isinstance(fields[key], dict) else fields.take_list(key)
    messages = []
    for number, entry in enumerate(entries, 1):
        try:
            messages.append(_message(Fields(entry)))
        except ValueError as error:
            raise ValueError(f"message {number} of {key!r}: {error}") from None
    return messages


def is_messages(value: Any) -> bool:
    """Return whether a prompt or an answer is given as one or more messages, and not as text."""
    return isinstance(value, list) or (isinstance(value, dict) and ("role" in value or "from" in value))


def _message(fields: Fields) -> Message:
    speaker = fields.pop("from" if "from" in fields else "role", None)
    name = str(speaker).strip().lower()
    if name not in ROLES:
        raise ValueError(f"'role' or 'from' must be one of {', '.join(ROLES)}, got {speaker!r}")
    if ROLES[name] == "assistant":
        fields.check_spelling("tool_calls")
        if fields.get("label") is False:
            raise ValueError("'label' must be true, got false; to exclude answers from the loss, put them in 'prompt'")
    for key in WEIGHTS:
        if (weight := fields.pop(key, 1)) != 1 and ROLES[name] == "assistant":
            raise ValueError(
                f"{key!r} must be 1, got {weight!r}; to exclude answers from the loss, put them in 'prompt'"
            )
    key = "value" if "value" in fields else "content"
    if reasoning := _pop_reasoning(fields, key):
        fields.update(dict.fromkeys(REASONING_KEYS, reasoning))
    content = fields.take_verbatim(key)
    fields.pop(key, None)
    calls = fields.pop("tool_calls", None) or fields.pop("function_call", None)
    if name == "function_call":
        calls = decoded(content, key)
        content = ""
    if not content and not calls and ROLES[name] in ("user", "assistant"):
        raise ValueError("'content' or 'value' must be a non-empty text")
    # Other keys, such as "name", are for the template.
    dates = {key: str(value) for key, value in fields.items() if isinstance(value, date)}  # JSON has no such type.
    message = fields | dates | {"role": ROLES[name], "content": content}
    if calls:
        message["tool_calls"] = [_tool_call(call) for call in (calls if isinstance(calls, list) else [calls])]
    return message


def _pop_reasoning(fields: Fields, content_key: str) -> str:
    """Return a message's reasoning, and remove it from the parts of its content."""
    texts = []
    if isinstance(fields.get(content_key), list):
        parts = [Fields(part) for part in fields[content_key]]
        fields[content_key] = []
        for part in parts:
            if part.get("type") not in REASONING_NAMES:
                fields[content_key].append(part)
            elif key := part.first_of(("text", "value", "content", *REASONING_NAMES)):
                texts.append(part.take_text(key))
            else:
                raise ValueError(f"a part with reasoning must have a 'text', got the keys {list(part)}")
    stored = (fields[key] for key in REASONING_NAMES if isinstance(fields.get(key), str))
    return "".join(texts) or next(filter(str.strip, stored), "")


def _tool_call(entry: Any) -> dict[str, Any]:
    """Convert a call to the form of chat templates, in which the arguments are an object."""
    call = Fields(entry)
    function = Fields(call.get("function", call))
    if "name" not in function:
        raise ValueError(f"a tool call must have a 'name', got {entry!r:.60}")
    others = [key for key, value in function.items() if value and str(value).startswith("{")]
    if others and "arguments" not in function:
        raise ValueError(f"a tool call must have its arguments in 'arguments', got {others[0]!r}")
    arguments = decoded(function.get("arguments") or {}, "arguments")
    identifier = {"id": call["id"]} if "id" in call else {}
    return identifier | {"type": "function", "function": {"name": function["name"], "arguments": arguments}}
