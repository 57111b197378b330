"""Run a function on n ranks, either as processes (gloo) or as threads of this process (loopback).

def work(rank, steps):              # must be importable: a module-level function, not a lambda
    optimizer = PDSGDM(...)         # detects the transport, so the code is the same for both
    return result

results = run_ranks(work, 4, backend="loopback", args=(10,))
"""

from __future__ import annotations

import atexit
import gc
import multiprocessing
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from multiprocessing.connection import Connection, wait
from typing import Any

import torch
import torch.distributed as dist

from decent_opt._private_api import DTENSOR_CACHE
from decent_opt.communication import LoopbackTransport, LoopbackWorld, set_thread_transport
from decent_opt.communication.network_interface import LOOPBACK, VARIABLE, serve_store

__all__ = ["RankFailed", "run_ranks", "seeded"]

Function = Callable[..., Any]
_rng_lock = threading.Lock()


class RankFailed(RuntimeError):
    """A rank raised an exception, died or timed out.

    Attributes:
        reports: The traceback of every rank that did not return, by rank.
    """

    def __init__(self, reports: dict[int, str]) -> None:
        # `PeerLost` is a consequence of another rank's failure, so list the causes first.
        ranks = sorted(reports, key=lambda rank: ("PeerLost" in reports[rank], rank))
        summary = [f"rank {rank}: {reports[rank].strip().splitlines()[-1]}" for rank in ranks]
        details = [f"rank {rank}:\n{reports[rank]}" for rank in ranks]
        super().__init__("\n".join([*summary, "", *details]))
        self.reports = reports


def run_ranks(
    function: Function,
    n: int,
    backend: str = "gloo",
    args: Sequence[Any] = (),
    timeout: float = 120.0,
    patience: float = 15.0,
) -> list[Any]:
    """Call `function(rank, *args)` on ranks 0 to n - 1 concurrently and return the results in rank order.

    Args:
        function: With "gloo", it must be importable by name, and its arguments and result must be picklable.
        n: The number of ranks.
        backend: "gloo" starts n processes with an initialized default process group. "loopback" starts n threads.
        timeout: The time limit of the whole call, in seconds.
        patience: The seconds that the other processes get to finish after one has failed.

    Raises:
        RankFailed: If a rank fails. It contains the traceback of each failed rank.
        ValueError: If the backend is unknown.
    """
    if backend == "loopback":
        return _run_threads(function, n, args, timeout)
    if backend != "gloo":
        raise ValueError(f'backend must be "gloo" or "loopback", got {backend!r}')
    with RankPool(timeout, patience=patience) as pool:
        return pool.run(function, n, args)


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seed torch's global generator inside the block and restore it afterwards.

    Threads share this generator; the lock lets each virtual rank build the same model.
    """
    with _rng_lock, torch.random.fork_rng():
        torch.manual_seed(seed)
        yield


def _run_threads(function: Function, n: int, args: Sequence[Any], timeout: float) -> list[Any]:
    world = LoopbackWorld(n, timeout)
    results: list[Any] = [None] * n
    reports = dict.fromkeys(range(n), f"no answer within {timeout:g} s")

    def work(rank: int) -> None:
        set_thread_transport(LoopbackTransport(world, rank))
        world.turns.take()
        try:
            results[rank] = function(rank, *args)
            del reports[rank]
        except BaseException:
            reports[rank] = traceback.format_exc()
            world.abort()
        finally:
            world.turns.leave()

    threads = [threading.Thread(target=work, args=(rank,), daemon=True, name=f"rank {rank}") for rank in range(n)]
    intra_op_threads = torch.get_num_threads()
    torch.set_num_threads(1)  # n ranks share the cores; worker processes also use one thread
    try:
        for thread in threads:
            thread.start()
        deadline = time.monotonic() + timeout
        for thread in threads:
            thread.join(max(0.0, deadline - time.monotonic()))
    finally:
        torch.set_num_threads(intra_op_threads)
    if reports:
        raise RankFailed(dict(reports))
    return results


class RankPool:
    """A pool of reusable rank processes. Starting a rank takes seconds, whereas a call takes milliseconds.

    A call on n ranks sees a world size of n. If a call fails or times out, the processes are replaced.

    Args:
        timeout: The default time limit of a call, in seconds.
        preload: Modules to import once in the fork server instead of in each rank. It only has an effect for the first
            pool of a process.
        patience: The seconds that the other ranks get to finish after one has failed. They notice a failure either
            quickly or never, so raise it only if they should continue training without that rank.
    """

    def __init__(self, timeout: float = 120.0, preload: Sequence[str] = (), patience: float = 15.0) -> None:
        self.timeout, self.patience = timeout, patience
        self._context = multiprocessing.get_context("forkserver")
        # Ranks are forked from a clean process that has torch imported already.
        self._context.set_forkserver_preload(["torch.distributed", "decent_opt.testing", "decent_opt", *preload])
        self._processes: list[Any] = []
        self._pipes: list[Connection] = []
        self._store: dist.TCPStore | None = None
        self._calls = 0
        self._world: tuple[int, int] | None = None  # (ranks, call that made the process group)
        atexit.register(self.close)

    def run(self, function: Function, n: int, args: Sequence[Any] = (), timeout: float | None = None) -> list[Any]:
        """Call `function(rank, *args)` on n ranks; see `run_ranks`."""
        limit = self.timeout if timeout is None else timeout
        if not all(process.is_alive() for process in self._processes):
            self._stop()
        self._grow(n)
        self._calls += 1
        if self._world is None or self._world[0] != n:
            self._world = (n, self._calls)
        try:
            for pipe in self._pipes[:n]:
                pipe.send((function, args, n, self._world[1], limit))
            results, reports = self._collect(n, limit)
        except BaseException:
            self._stop()  # pending results would be mistaken for those of the next call
            raise
        if reports:
            self._stop()
            raise RankFailed(reports)
        return results

    def release_groups(self) -> None:
        """Destroy the process groups of all ranks, because each gloo group polls, and so uses CPU time, while idle.

        The next call creates a new default group. If a rank fails to release its groups, the processes are replaced.
        """
        is_released = False
        try:
            with suppress(OSError):  # a rank has died
                for pipe in self._pipes:
                    pipe.send(None)
                _, reports = self._collect(len(self._pipes), self.patience)
                is_released = not reports
        finally:
            self._world = None
            if not is_released:
                self._stop()

    def close(self) -> None:
        """Stop all ranks."""
        self._stop(patience=5.0)
        atexit.unregister(self.close)

    def __enter__(self) -> RankPool:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _grow(self, n: int) -> None:
        if self._store is None:
            self._store = serve_store()
        for rank in range(len(self._processes), n):
            ours, theirs = self._context.Pipe()
            # Not a daemon, because daemons cannot start DataLoader workers.
            process = self._context.Process(target=_serve, args=(rank, theirs, self._store.port))
            process.start()
            theirs.close()
            self._processes.append(process)
            self._pipes.append(ours)

    def _collect(self, n: int, limit: float) -> tuple[list[Any], dict[int, str]]:
        results: list[Any] = [None] * n
        reports: dict[int, str] = {}
        open_ranks = {self._pipes[rank]: rank for rank in range(n)}
        deadline = time.monotonic() + limit
        while open_ranks and (ready := wait(list(open_ranks), max(0.0, deadline - time.monotonic()))):
            for pipe in ready:
                assert isinstance(pipe, Connection)
                rank = open_ranks.pop(pipe)
                try:
                    succeeded, answer = pipe.recv()
                except EOFError:
                    self._processes[rank].join(5)
                    succeeded, answer = False, f"died with exit code {self._processes[rank].exitcode}"
                if succeeded:
                    results[rank] = answer
                else:
                    reports[rank] = answer
                    deadline = min(deadline, time.monotonic() + self.patience)
        reports.update(dict.fromkeys(open_ranks.values(), "no answer within the time limit"))
        return results, reports

    def _stop(self, patience: float = 0.0) -> None:
        for pipe in self._pipes:
            pipe.close()  # an idle rank exits when its pipe is closed
        deadline = time.monotonic() + patience
        for process in self._processes:
            process.join(max(0.0, deadline - time.monotonic()))
            process.kill()
            process.join(60)  # on a busy machine, a killed process can take a while to exit
            process.close()
        self._processes, self._pipes, self._world = [], [], None


def exit_with_parent() -> None:
    """Start a thread that ends this child process when its parent exits for any reason."""
    parent = multiprocessing.parent_process()
    assert parent is not None

    def watch() -> None:
        parent.join()
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()


def _serve(rank: int, pipe: Connection, port: int) -> None:
    """Main loop of one process of a pool."""
    exit_with_parent()  # A rank may be blocked in gloo when its parent is killed.
    torch.set_num_threads(1)
    gc.freeze()  # the Trainer collects garbage in every run, and would otherwise scan all imported modules
    os.environ[VARIABLE] = LOOPBACK  # The user's value is meant for jobs on several machines.
    store = dist.TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False)
    current = 0
    while True:
        try:
            call = pipe.recv()
        except EOFError:
            return
        try:
            if call is None:  # from `release_groups`
                _leave_world()
                gc.collect()  # a group's threads only end with the last reference to it
                pipe.send((True, None))
                continue
            function, args, size, world, limit = call
            if world != current:
                _leave_world()
                os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(size))
                prefixed = dist.PrefixStore(f"world{world}", store)
                limit_delta = timedelta(seconds=limit)
                dist.init_process_group("gloo", store=prefixed, rank=rank, world_size=size, timeout=limit_delta)
                # A function may destroy the group immediately, which would fail ranks that are still connecting.
                if prefixed.add("connected", 1) == size:
                    prefixed.set("all are connected", "")
                prefixed.wait(["all are connected"], limit_delta)
                current = world
            pipe.send((True, function(rank, *args)))
        except BaseException:
            pipe.send((False, traceback.format_exc()))


def _leave_world() -> None:
    """Destroy the default process group and all other groups."""
    if dist.is_initialized():
        dist.destroy_process_group()
    _clear_dtensor_cache()


def _clear_dtensor_cache() -> None:
    """Make DTensor forget the device meshes of a destroyed process group.

    It caches the sharding of each operation's result, and treats meshes of the same ranks as equal. A result would
    otherwise get an earlier mesh, whose group names now refer to other groups or to none.
    """
    if "torch.distributed.tensor" not in sys.modules:
        return
    from torch.distributed.tensor import DTensor, debug

    DTENSOR_CACHE.check()
    if hasattr(debug, "_clear_sharding_prop_cache"):
        debug._clear_sharding_prop_cache()
    else:  # torch 2.8 and 2.9
        DTensor._op_dispatcher.sharding_propagator.propagate_op_sharding.cache.cache_clear()
