"""Keep the layouts of recent buffers, and with them their schedules, in memory proportional to the model."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Any, Generic, TypeVar

from decent_opt.algorithms.sharded.layout import BufferLayout

# Buckets vary with the parameters that a pass uses, as in a mixture of experts, and then they rarely repeat.
LAYOUTS_PER_GRADIENT = 4

_Entry = TypeVar("_Entry")


class LayoutCache(Generic[_Entry]):
    """Caches a function, and evicts the least recently used results once the average gradient is in too many.

    Args:
        layout_in: Returns the layout of a result that is not itself one.
    """

    def __init__(self, make: Callable[..., _Entry], layout_in: Callable[[Any], BufferLayout] = lambda one: one) -> None:
        self._make = make
        self._layout_in = layout_in
        self._entries: OrderedDict[Hashable, _Entry] = OrderedDict()
        self._keys: set[Hashable] = set()  # of all gradients so far
        self._gradients = 0  # summed over the entries

    def __call__(self, *arguments: Hashable) -> _Entry:
        if arguments in self._entries:
            self._entries.move_to_end(arguments)
            return self._entries[arguments]
        entry = self._entries[arguments] = self._make(*arguments)
        keys = self._layout_in(entry).by_key
        self._keys.update(keys)
        self._gradients += len(keys)
        while self._gradients > LAYOUTS_PER_GRADIENT * len(self._keys):
            _, oldest = self._entries.popitem(last=False)
            self._gradients -= len(self._layout_in(oldest).by_key)
        return entry

    def clear(self) -> None:
        """Drop all results."""
        self._entries.clear()
        self._keys.clear()
        self._gradients = 0
