"""Tell whether a script still refers to a gradient, or to a view of it, which it can read without `.grad`."""

from __future__ import annotations

import sys
import weakref
from collections import Counter
from collections.abc import Iterable
from functools import cache
from typing import Any

import torch
from torch import Tensor

from decent_opt._private_api import KEPT_GRADIENTS

_plain_grad: Any = Tensor.grad  # No watch takes this for an access of the script.


def is_any_gradient_kept(parameters: Iterable[Tensor], in_attributes: Iterable[Tensor | None] = ()) -> bool:
    """Return whether the gradients of these parameters have more references than the parameters account for.

    Args:
        in_attributes: Gradients that the engine keeps in one Python attribute each. It must be a generator, because a
            list would refer to them too.
    """
    gradients = (_plain_grad.__get__(parameter) for parameter in set(parameters))
    tensors, owners, attributes = _owned_tensors(gradients, in_attributes)
    if not tensors:
        return False
    if not KEPT_GRADIENTS.is_available():
        return True
    if any(count > attributes[key] + _own_references() for key, count in _references(tensors).items()):
        return True
    # C++ refers to a tensor for its Python object, its parameter and its views. Any other reference is the script's,
    # such as another tensor's `.grad`, a DLPack capsule or a saved tensor.
    owners.update(id(tensor._base) for tensor in tensors.values())
    if any(tensor._use_count() > owners[key] + 1 or weakref.getweakrefcount(tensor) for key, tensor in tensors.items()):
        return True
    # FSDP's gradients are views of one buffer per unit. Any other tensor with that storage is the script's.
    plain = [tensor for tensor in tensors.values() if not hasattr(tensor, "_local_tensor")]
    known = {id(one): one for tensor in plain for one in (tensor, tensor._base) if one is not None}
    users = Counter(tensor.untyped_storage()._cdata for tensor in known.values())
    expected = _storage_references(torch.empty(1, device="cpu"), 1)
    return any(_storage_references(one, users[one.untyped_storage()._cdata]) > expected for one in plain)


def _owned_tensors(
    gradients: Iterable[Tensor | None], in_attributes: Iterable[Tensor | None]
) -> tuple[dict[int, Tensor], Counter[int], Counter[int]]:
    """Return, by ID, the gradients and their local tensors, and how many parameters and attributes refer to each."""
    owned = list(gradients)
    held = [*in_attributes, *(getattr(gradient, "_local_tensor", None) for gradient in owned)]
    tensors = {id(tensor): tensor for tensor in owned + held if tensor is not None}
    return tensors, Counter(map(id, owned)), Counter(map(id, held))


def _storage_references(tensor: Tensor, known_tensors: int) -> int:
    """Return the references from Python and C++ to a tensor's storage, except those of the known tensors."""
    storage = tensor.untyped_storage()
    return sys.getrefcount(storage) + torch._C._storage_Use_Count(storage._cdata) - known_tensors


def _references(tensors: dict[int, Any]) -> dict[int, int]:
    """Return each tensor's references from Python."""
    return {key: sys.getrefcount(one) - _references_of_cpp() * (one._use_count() > 1) for key, one in tensors.items()}


@cache
def _own_references() -> int:
    """Return what `_references` counts for a tensor that nobody else has."""
    return _references({0: torch.empty(0, device="cpu")})[0]


@cache
@torch.inference_mode(False)
def _references_of_cpp() -> int:
    """Newer versions of torch hold a reference to the Python object while C++ shares the tensor."""
    owner = torch.empty(0, device="cpu")
    gradient = torch.empty(0, device="cpu")
    before = sys.getrefcount(gradient)
    owner.grad = gradient
    return sys.getrefcount(gradient) - before
