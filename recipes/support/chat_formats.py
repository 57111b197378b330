"""Convert a row in the OpenAI, ShareGPT, Alpaca, prompt/completion, question/answer or text format.

A row of strings has two readings: as messages, which get the chat template, and as raw text, which is how TRL reads it.
Both are returned, because the choice depends on the job and its tokenizer.
"""

import re
from dataclasses import dataclass, field
from typing import Any

from decent_opt.recipes.support.chat_fields import Fields, decoded
from decent_opt.recipes.support.chat_messages import ROLES, Message, is_messages, take_messages

# Each in the order of precedence.
CONVERSATIONS = ("messages", "conversations", "conversation")
PROMPTS = ("prompt", "instruction", "question", "query", "problem")
ANSWERS = ("response", "output", "completion", "solution", "answer")
# Names that mean a prompt and its answer only together. Alone, `source` or `user` is usually metadata.
PAIRS = (
    *(("input", answer) for answer in (*ANSWERS, "target")),
    *((user, answer) for user in ("user", "human") for answer in ("assistant", "gpt", "bot")),
    ("inputs", "targets"),
    ("source", "target"),
)

MEDIA = ("image", "images", "video", "videos", "audio", "audios")
_SPEAKER = re.compile(r"(?:\A\s*|\n\n)(Human|Assistant):")  # in the transcripts of HH-RLHF


@dataclass(frozen=True)
class RawText:
    """A row as strings that get no chat template.

    Attributes:
        columns: the strings under TRL's column names.
        ignored: the keys of the row that this reading leaves out.
        has_implicit_prompt: whether the prompt is the common beginning of two answers.
    """

    columns: dict[str, str]
    ignored: frozenset[str]
    has_implicit_prompt: bool = False


@dataclass(frozen=True)
class Chat:
    """One row of a data file.

    Attributes:
        messages: the whole conversation. It is empty if the row can only be read as raw text.
        prompt_length: how many messages belong to the prompt, or None if the format does not distinguish one.
        tools: JSON schemas of the functions that the assistant may call.
        rejected: in preference data, the worse answer to the prompt.
        template_options: variables for the chat template, which TRL calls `chat_template_kwargs`.
        ignored: the keys of the row that the attributes above leave out.
        raw: the other reading of a row of strings.
    """

    messages: list[Message]
    prompt_length: int | None
    tools: list[Any] | None
    rejected: list[Message] | None = None
    template_options: dict[str, Any] = field(default_factory=dict)
    ignored: frozenset[str] = field(default=frozenset(), compare=False)
    raw: RawText | None = field(default=None, compare=False)


def to_chat(row: dict[str, Any]) -> Chat:
    """Convert a row in any format of supervised data.

    Raises:
        ValueError: The row is not a valid chat.
    """
    fields = Fields(row)
    answer_key = fields.first_of(ANSWERS)
    is_split = is_messages(fields.get("prompt")) and is_messages(fields.get("completion"))
    if (key := fields.first_of(CONVERSATIONS)) and not is_split:
        messages = take_messages(fields, key)
        if answer_key and messages[-1]["role"] != "assistant":
            return assemble(fields, messages, take_side(fields, answer_key, "assistant"))
        return assemble(fields, messages, None)

    prompt_key = fields.first_of(PROMPTS)
    keys = Fields(dict.fromkeys(row, ""))  # These include nulls, so that a row with a gap keeps its table's format.
    pair = None if keys.first_of(PROMPTS) else next((pair for pair in PAIRS if keys.keys() >= set(pair)), None)
    if "prompt" in fields and "completion" in fields:  # TRL prefers these to all other columns.
        prompt_key = "prompt"
        answer_key = "completion"
    elif "text" in fields and "instruction" not in fields and answer_key is None:
        return to_text(row, "text")
    elif pair:
        fields.check_spelling("instruction")
        prompt_key, answer_key = pair
    elif "instruction" in fields or (prompt_key is None and "instruction" in keys):
        prompt_key = "instruction"
    elif prompt_key is None and "prompt" not in keys:
        raise ValueError(
            "a row must have 'messages' (OpenAI), 'conversations' (ShareGPT), 'instruction' and 'output' (Alpaca), "
            f"'prompt' and 'completion', a similar pair, or only 'text', got the keys {list(row)}; name yours with "
            "--map_columns prompt=NAME completion=NAME"
        )
    prompt_key = prompt_key or "prompt"
    answer_key = answer_key or {"prompt": "completion", "instruction": "output"}.get(prompt_key, "answer")
    prompt = take_prompt(fields, prompt_key)
    answer = take_side(fields, answer_key, "assistant")
    return assemble(fields, prompt, answer, raw_text(fields, prompt=prompt_key, completion=answer_key))


def to_text(row: dict[str, Any], column: str) -> Chat:
    """Convert a row whose whole text is in one column.

    Raises:
        ValueError: The column has no text.
    """
    fields = Fields(row)
    check_no_media(fields)
    key = column if column in fields else column.lower()
    if is_messages(fields.get(key)) or not (text := fields.take_verbatim(key)):
        raise ValueError(f"{column!r} must be a non-empty text, got {fields.get(key)!r:.60}; the keys are {list(row)}")
    return Chat([], None, None, raw=RawText({column: text}, fields.unused()))


def assemble(fields: Fields, prompt: list[Message], answer: list[Message] | None, raw: RawText | None = None) -> Chat:
    """Join messages with their row's system message, tools and options. Without `answer`, `prompt` is a whole chat."""
    check_no_media(fields)
    if prompt[0]["role"] != "system":
        fields.check_spelling("system")
        if system := fields.take_text(fields.first_of(("system", "system_prompt", "system_message")) or "system"):
            prompt = [{"role": "system", "content": system}, *prompt]
    messages = prompt + (answer or [])
    if not any(message["role"] == "assistant" for message in answer or prompt):
        roles = [message["role"] for message in messages]
        raise ValueError(f"a chat must contain an answer of the assistant, got the roles {roles}")
    tools = _take_tools(fields)
    options = _take_template_options(fields)
    prompt_length = None if answer is None else len(prompt)
    return Chat(messages, prompt_length, tools, template_options=options, ignored=fields.unused(), raw=raw)


def check_no_media(fields: Fields) -> None:
    """Raise `ValueError` if a row has images, video or audio."""
    if media := [key for key in MEDIA if fields.get(key)]:
        raise ValueError(f"a chat must contain only text, got {media[0]!r}")


def raw_text(row: dict[str, Any], **keys: str) -> RawText | None:
    """Return a row's strings, given the key of each of TRL's columns, or None if it has messages instead."""
    fields = Fields(row)
    if any(key in CONVERSATIONS or is_messages(fields[key]) for key in keys.values()):
        return None
    columns = {column: fields.take_verbatim(key) for column, key in keys.items()}
    if keys.get("prompt", "prompt") != "prompt":  # TRL's own format stays exactly as TRL reads it.
        columns["prompt"] = _take_question(fields, keys["prompt"])
    return RawText(columns, fields.unused())


def take_side(fields: Fields, key: str, role: str) -> list[Message]:
    """Convert a prompt or an answer, which is either a text or messages."""
    if is_messages(fields.get(key)):
        return take_messages(fields, key)
    if not (content := fields.take_text(key)):
        raise ValueError(f"{key!r} must be a non-empty text, got {fields.get(key)!r}; the keys are {list(fields)}")
    return [{"role": role, "content": content}]


def take_prompt(fields: Fields, key: str) -> list[Message]:
    """Convert a prompt. If it is a text, the row's history precedes it, and its input and context follow it."""
    if key == "instruction":
        if key not in fields:
            allowed = "a text, which may be empty if 'input' is the whole prompt"
            raise ValueError(f"'instruction' must be {allowed}, got None; the keys are {list(fields)}")
        fields.check_spelling("input", "history")
    elif key in CONVERSATIONS or is_messages(fields.get(key)):
        return take_messages(fields, key)
    question = _take_question(fields, key)
    if not question or (key != "instruction" and not fields.take_text(key)):
        raise ValueError(f"{key!r} must be a non-empty text, got {fields.get(key)!r}; the keys are {list(fields)}")
    turns = transcript_messages(question)
    if turns and turns[-1] == {"role": "assistant", "content": ""}:
        return _take_history(fields) + turns[:-1]
    return [*_take_history(fields), {"role": "user", "content": question}]


def transcript_messages(text: str) -> list[Message]:
    """Split a text whose paragraphs begin with "Human:" and "Assistant:". Any other text has no messages."""
    opening = _SPEAKER.match(text)
    if opening is None or opening[1] != "Human":
        return []
    pieces = _SPEAKER.split(text)
    turns = zip(pieces[1::2], pieces[2::2], strict=True)
    return [{"role": ROLES[speaker.lower()], "content": content.strip()} for speaker, content in turns]


def _take_question(fields: Fields, key: str) -> str:
    question = fields.take_text(key)
    parts = [question]
    for extra in ("input", "context"):
        value = fields.get(extra)
        if isinstance(value, list) and all(isinstance(passage, str) for passage in value):
            fields[extra] = "\n\n".join(value)
        elif isinstance(value, list | dict) and key != "instruction":
            continue
        # Converted datasets often keep the columns from which their prompt was made.
        if key == "instruction" or str(fields.get(extra, "")).strip() not in str(fields.get(key)):
            parts.append(fields.take_text(extra))
    return "\n\n".join(filter(None, parts))


def _take_history(fields: Fields) -> list[Message]:
    if not fields.has_content("history"):
        return []
    messages = []
    for pair in fields.take_list("history"):
        if not isinstance(pair, list) or len(pair) != 2:
            raise ValueError(f"'history' must be a list of [question, answer] pairs, got {pair!r:.60}")
        messages += take_side(Fields({"history": pair[0]}), "history", "user")
        messages += take_side(Fields({"history": pair[1]}), "history", "assistant")
    return messages


def _take_tools(fields: Fields) -> list[Any] | None:
    fields.check_spelling("tools")
    if fields.has_content("tools"):
        return fields.take_list("tools")
    if not fields.has_content("functions"):
        return None
    schemas = fields.take_list("functions")  # OpenAI's older format
    return [schema if "function" in Fields(schema) else {"type": "function", "function": schema} for schema in schemas]


def _take_template_options(fields: Fields) -> dict[str, Any]:
    key = "chat_template_kwargs"
    options = decoded(fields.take(key) or {}, key)
    if not isinstance(options, dict):
        raise ValueError(f"{key!r} must be a JSON object, got {options!r:.60}")
    return {name: value for name, value in options.items() if value is not None}  # Arrow fills missing keys with nulls.
