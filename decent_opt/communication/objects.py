"""Encode the objects that ranks send each other, so that reading a message runs no code of the sender's choice.

A message is a pickle that can name no class and no function but `_build`. Pickle itself writes None, numbers, strings,
bytes and the built-in containers. Any other object travels as its kind and its plain parts, from which `_BUILDERS`
makes it again. Nothing is imported, and no constructor of a class that the message names is called.
"""

from __future__ import annotations

import io
import pickle
import sys
from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass
from enum import Enum, Flag
from functools import cache
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
import torch
from pydantic import BaseModel

from decent_opt.errors import ConfigError

_PROTOCOL = 5  # Earlier ones name the class of a bytearray.
_PACKAGE = "decent_opt"
# The packages whose dataclasses and pydantic models may be sent. Their methods see fields that a peer has chosen.
_RECORD_PACKAGES = (f"{_PACKAGE}.", "torch.distributed.checkpoint.metadata")
_PLAIN_TYPES: tuple[type, ...] = (int, float, bytes, tuple, list, set, frozenset)
_DTYPES = {str(value): value for value in vars(torch).values() if isinstance(value, torch.dtype)}


def encode(item: object) -> bytes:
    """Return the message for an object. If part of it cannot be sent, `decode` raises, and so all ranks do."""
    stream = io.BytesIO()
    _Pickler(stream, _PROTOCOL).dump(item)
    return stream.getvalue()


def decode(message: bytes | bytearray) -> Any:
    """Return the object in a message. Bytes after its end are ignored.

    Raises:
        ConfigError: If the sender's object has a part that cannot be sent.
        pickle.UnpicklingError: If the message names any function or class that it must not.
    """
    return _Unpickler(io.BytesIO(message)).load()


def sendable(entries: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries that can be sent, for example the hyperparameters that are not functions."""
    kept = {}
    for key, value in entries.items():
        with suppress(ConfigError, pickle.UnpicklingError):  # torch raises the latter for a subclass of Tensor.
            decode(encode(value))
            kept[key] = value
    return kept


class _Pickler(pickle.Pickler):
    def reducer_override(self, item: Any) -> Any:
        """Describe an object. Pickle does not call this for the types that it writes itself."""
        return NotImplemented if item is _build else (_build, _take_apart(item))


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        if (module, name) != (__name__, _build.__name__):
            raise pickle.UnpicklingError(f"A message from another rank must hold only data, got {module}.{name}.")
        return lambda *parts: _build(*parts)  # A pickle can set the attributes of what it gets.


def _take_apart(item: Any) -> tuple[Any, ...]:
    """Return an object's key in `_BUILDERS`, followed by the builder's arguments."""
    cls = type(item)
    if isinstance(item, Flag) and item.name not in cls.__members__:  # a combination, which has no name to look up
        return ("plain", item.value) if issubclass(cls, int) else ("unsupported", f"combination of {cls.__qualname__}")
    if isinstance(item, torch.dtype | torch.device | Path):
        return "path" if isinstance(item, Path) else cls.__name__, str(item)
    if isinstance(item, torch.Size):
        return "size", tuple(item)
    if isinstance(item, torch.Tensor):
        torch.save(item, stream := io.BytesIO())
        return "tensor", stream.getvalue()
    if isinstance(item, np.ndarray | np.generic) and not item.dtype.hasobject:
        np.save(stream := io.BytesIO(), item, allow_pickle=False)
        return "numpy", stream.getvalue(), isinstance(item, np.generic)
    if cls in (OrderedDict, Counter):
        return cls.__name__, dict(item)
    if isinstance(item, complex):
        return "complex", item.real, item.imag
    if _record_class(cls.__module__, cls.__qualname__) is cls:
        return "record", _short_path(cls.__module__), cls.__qualname__, _record_parts(item)
    if isinstance(item, str):
        return "plain", str.__str__(item)
    if isinstance(item, Mapping):
        return "plain", dict(item)
    for base in _PLAIN_TYPES:
        if isinstance(item, base):
            return "plain", base(item)
    return "unsupported", f"{cls.__module__}.{cls.__qualname__}"


@cache  # Pickle writes a string only once if it is the same object.
def _short_path(module: str) -> str:
    """Return a module's path, relative to this package if it is in it, because small messages consist mostly of it."""
    return module.removeprefix(_PACKAGE) if module.startswith(f"{_PACKAGE}.") else module


def _build(kind: str, *parts: Any) -> Any:
    return _BUILDERS[kind](*parts)


def _record_class(module: str, name: str) -> Any:
    """Return the class of this name if it is already imported and only holds data, or else None."""
    cls: Any = sys.modules.get(module)
    for part in name.split("."):
        cls = getattr(cls, "__dict__", {}).get(part)  # A module's `__getattr__` may import others.
    # A pickle can call any object that it has built.
    if not isinstance(cls, type) or any("__call__" in vars(base) for base in cls.__mro__):
        return None
    if issubclass(cls, Enum) or (issubclass(cls, tuple) and hasattr(cls, "_fields")):
        return cls
    has_fields = is_dataclass(cls) or issubclass(cls, BaseModel)
    return cls if has_fields and cls.__module__.startswith(_RECORD_PACKAGES) else None


def _record_parts(record: Any) -> Any:
    if isinstance(record, Enum):
        return record.name
    if isinstance(record, tuple):
        return tuple(record)
    if isinstance(record, BaseModel):
        return record.model_fields_set, dict(record)
    return {field.name: getattr(record, field.name) for field in fields(record)}


def _build_record(module: str, name: str, parts: Any) -> Any:
    module = _PACKAGE + module if module.startswith(".") else module
    if (cls := _record_class(module, name)) is None:
        raise pickle.UnpicklingError(f"A message from another rank must hold only data, got {module}.{name}.")
    if issubclass(cls, Enum):
        return cls[parts]
    if issubclass(cls, tuple):
        return tuple.__new__(cls, parts)
    if issubclass(cls, BaseModel):
        given, values = parts
        return cls.model_construct(given, **values)
    record = object.__new__(cls)
    for field in fields(cls):
        object.__setattr__(record, field.name, parts[field.name])
    return record


def _build_tensor(data: bytes) -> torch.Tensor:
    tensor = torch.load(io.BytesIO(data), weights_only=True)
    if not isinstance(tensor, torch.Tensor):  # It could be one of the functions that torch allows.
        raise pickle.UnpicklingError(f"A message from another rank must hold only data, got {tensor!r}.")
    return tensor


def _build_array(data: bytes, is_scalar: bool) -> Any:
    array = np.load(io.BytesIO(data), allow_pickle=False)
    return array[()] if is_scalar else array


def _refuse(name: str) -> NoReturn:
    raise ConfigError(
        "A value that ranks exchange, such as an optimizer's state, must consist of numbers, strings, tensors and "
        f"containers of these, got a {name}."
    )


_BUILDERS: dict[str, Callable[..., Any]] = {
    "dtype": _DTYPES.__getitem__,
    "device": torch.device,
    "path": Path,
    "size": torch.Size,
    "tensor": _build_tensor,
    "numpy": _build_array,
    "OrderedDict": OrderedDict,
    "Counter": Counter,
    "complex": complex,
    "record": _build_record,
    "plain": lambda value: value,
    "unsupported": _refuse,
}
