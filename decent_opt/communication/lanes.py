"""Open several gloo connections per pair of ranks, because one cannot fill a long link.

TCP sends at most one window per round trip, and Linux's default limits carry about 200 Mbit/s at 100 ms. Each lane is a
gloo group of its own. Unlike the devices of one group, which gloo connects one after the other, all connect at once.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from queue import SimpleQueue
from typing import Any

import torch.distributed as dist

from decent_opt.communication.network_interface import VARIABLE
from decent_opt.communication.objects import decode, encode


@contextmanager
def connecting_lanes(count: int, store: Any, rank: int, size: int, limit: timedelta) -> Iterator[list[Any]]:
    """Yield a list that holds `count` gloo groups after the block, during which they connect. Collective."""
    lanes: list[Any] = []
    if not count:
        yield lanes
        return
    book = _AddressBook()
    device = _device()  # The lanes share it, because each device's thread wakes up 100 times a second.
    pairs = [(dist.PrefixStore(str(lane), book), _options(device, limit)) for lane in range(count)]
    with ThreadPoolExecutor(count) as threads:
        futures = [threads.submit(dist.ProcessGroupGloo, one, rank, size, own) for one, own in pairs]
        try:
            for future in futures:  # A lane that fails early has no address.
                future.add_done_callback(lambda _: book.own.put(("failed", b"")))
            store.set(f"lanes {rank}", encode(dict(book.own.get() for _ in futures)))
            pages = store.multi_get([f"lanes {member}" for member in range(size)])
            book.everyone.set_result({key: address for page in pages for key, address in decode(page).items()})
        finally:
            book.everyone.cancel()  # After an error, this ends the threads.
        yield lanes
        lanes += [future.result() for future in futures]


def _device() -> Any:
    gloo: Any = dist.ProcessGroupGloo
    name = os.environ.get(VARIABLE, "").partition(",")[0]
    # A lazy connection would make `post` wait for its peer.
    return gloo.create_device(interface=name, lazy_init=False) if name else gloo.create_default_device(False)


def _options(device: Any, limit: timedelta) -> Any:
    gloo: Any = dist.ProcessGroupGloo
    options = gloo._Options()
    options._devices, options._threads, options._timeout = [device], 0, limit  # Sends need no worker threads.
    return options


class _AddressBook(dist.Store):
    """The store of all lanes. In the job's own, each would take two round trips while the others wait for its lock."""

    def __init__(self) -> None:
        super().__init__()
        self.own: SimpleQueue[tuple[str, bytes]] = SimpleQueue()
        self.everyone: Future[dict[str, bytes]] = Future()

    def set(self, key: str, value: Any) -> None:
        self.own.put((key, bytes(value)))

    def wait(self, *_: object) -> None:
        """Do nothing, because `get` waits."""

    def get(self, key: str) -> bytes:
        return self.everyone.result()[key]
