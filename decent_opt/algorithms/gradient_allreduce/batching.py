"""Group items into batches of bounded size, which bounds the staging memory of a collective."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

_Item = TypeVar("_Item")


def batched(items: Iterable[_Item], size_of: Callable[[_Item], int], limit: int) -> Iterator[list[_Item]]:
    """Yield runs of items whose sizes add up to at most `limit`. A larger item forms a batch by itself."""
    batch: list[_Item] = []
    total = 0
    for item in items:
        if batch and total + size_of(item) > limit:
            yield batch
            batch = []
            total = 0
        batch.append(item)
        total += size_of(item)
    if batch:
        yield batch
