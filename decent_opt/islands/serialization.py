"""Serialize data between islands as JSON and raw tensors, so that it does not need to be unpickled.

A message is a small dict. A serialized value may also contain tuples, dicts with non-string keys, dtypes, and tensors.
The tensors are sent separately.

The exception is the state of the objects given to `hand_over`. `state.py` sends it as the output of `torch.save`, and
reads it with `torch.load(weights_only=True)`.
"""

from __future__ import annotations

import json
from typing import Any

import torch
from torch import Tensor

from decent_opt.errors import ConfigError

type Message = dict[str, Any]


def encode_message(message: Message) -> bytes:
    """Encode a message as the body of a frame."""
    return json.dumps(message).encode()


def decode_message(body: bytearray) -> Message:
    """Decode the message in the body of a frame.

    Raises:
        ValueError: If the body is not a JSON object.
    """
    message = json.loads(body)
    if not isinstance(message, dict):
        raise ValueError("a message must be a JSON object")
    return message


def serialize(value: object) -> tuple[str, list[Tensor]]:
    """Return a value as JSON text and a list of its tensors, which stay on their devices and are not copied.

    Raises:
        ConfigError: If the value contains an unsupported type.
    """
    tensors: list[Tensor] = []
    return json.dumps(_simple(value, tensors)), tensors


def deserialize(text: str, tensors: list[Tensor]) -> Any:
    """Rebuild the value that was passed to `serialize`. Named tuples become plain tuples.

    Raises:
        ValueError: If the text is not an output of `serialize`.
    """
    try:
        return _full(json.loads(text), tensors)
    except (KeyError, IndexError, TypeError, AttributeError, RecursionError) as error:
        raise ValueError(f"malformed serialized value: {type(error).__name__} {error}") from None


def _simple(value: object, tensors: list[Tensor]) -> object:
    if value is None or isinstance(value, (bool, int, float, str)):
        return value
    if isinstance(value, list):
        return [_simple(item, tensors) for item in value]
    if isinstance(value, tuple):
        return {"tuple": [_simple(item, tensors) for item in value]}
    if isinstance(value, dict):
        return {"dict": [[_simple(key, tensors), _simple(item, tensors)] for key, item in value.items()]}
    if isinstance(value, torch.dtype):
        return {"dtype": str(value).removeprefix("torch.")}
    if isinstance(value, Tensor):
        tensors.append(value.detach())
        return {"tensor": len(tensors) - 1}
    raise ConfigError(
        "State that is sent between islands must contain only numbers, strings, None, tensors, and lists, tuples and "
        f"dicts of these, got {type(value).__name__}"
    )


def _full(value: Any, tensors: list[Tensor]) -> Any:
    if isinstance(value, list):
        return [_full(item, tensors) for item in value]
    if not isinstance(value, dict):
        return value
    ((kind, content),) = value.items()
    if kind == "tuple":
        return tuple(_full(item, tensors) for item in content)
    if kind == "dict":
        return {_full(key, tensors): _full(item, tensors) for key, item in content}
    if kind == "dtype":
        return _dtype(content)
    if kind == "tensor":
        return tensors[content]
    raise ValueError(f"malformed serialized value: {kind!r}")


def _dtype(name: str) -> torch.dtype:
    found = getattr(torch, name)
    if not isinstance(found, torch.dtype):
        raise ValueError(f"torch.{name} is not a dtype")
    return found
