"""Horovod workers on this machine, without ssh and without horovodrun: started once, they run many functions."""

from __future__ import annotations

import multiprocessing
import os
import time
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection, wait
from typing import Any

import torch

from decent_opt.testing import RankFailed, exit_with_parent


class HorovodPool:
    """n processes that are one world of Horovod, over gloo and the loopback interface.

    Args:
        size: n.
        timeout: seconds for one call. When it is over, or a call has failed, the processes are replaced.
        environment: further variables of the workers.
    """

    def __init__(self, size: int, timeout: float = 100.0, **environment: str) -> None:
        self.size, self.timeout, self.environment = size, timeout, environment
        self._context = multiprocessing.get_context("forkserver")
        # Workers are forked from a process that has these imported already.
        # Importing the last two in every worker would use up much of a call's time limit on a busy machine.
        modules = ["horovod.torch", "decent_opt.integrations.horovod", "numpy"]
        modules += ["torch._dynamo", "transformers.models.gpt2.modeling_gpt2"]
        self._context.set_forkserver_preload(modules)
        self._processes: list[Any] = []
        self._pipes: list[Connection] = []
        self._server: Any = None

    def run(self, function: Callable[..., Any], *args: Any) -> list[Any]:
        """Call `function(rank, *args)` on all of them and return the results in the order of the ranks."""
        if not self._processes:
            self._start()
        for pipe in self._pipes:
            pipe.send((function, args))
        results, reports = self._collect()
        if reports:
            self.close(patience=0.0)
            raise RankFailed(reports)
        return results

    def close(self, patience: float = 10.0) -> None:
        """End the workers: they leave by themselves when their pipes close, or are killed."""
        for pipe in self._pipes:
            pipe.close()
        deadline = time.monotonic() + patience
        for process in self._processes:
            process.join(max(0.0, deadline - time.monotonic()))
            process.kill()
            process.join(10)
        self._processes, self._pipes = [], []
        if self._server is not None:
            self._server.stop()
        self._server = None

    def _start(self) -> None:
        from horovod.runner.common.util.hosts import get_host_assignments, parse_hosts
        from horovod.runner.http.http_server import RendezvousServer

        self._server = RendezvousServer(0)  # a thread, through which the workers find each other
        port = self._server.start()
        slots = get_host_assignments(parse_hosts(f"localhost:{self.size}"), self.size)
        self._server.init(slots)
        for slot in slots:
            environment = {
                "HOROVOD_HOSTNAME": slot.hostname,
                "HOROVOD_RANK": str(slot.rank),
                "HOROVOD_SIZE": str(slot.size),
                "HOROVOD_LOCAL_RANK": str(slot.local_rank),
                "HOROVOD_LOCAL_SIZE": str(slot.local_size),
                "HOROVOD_CROSS_RANK": str(slot.cross_rank),
                "HOROVOD_CROSS_SIZE": str(slot.cross_size),
                "HOROVOD_CONTROLLER": "gloo",
                "HOROVOD_CPU_OPERATIONS": "gloo",
                "HOROVOD_GLOO_IFACE": "lo",
                "HOROVOD_GLOO_RENDEZVOUS_ADDR": "127.0.0.1",
                "HOROVOD_GLOO_RENDEZVOUS_PORT": str(port),
                "HOROVOD_DYNAMIC_PROCESS_SETS": "1",
                "GLOO_SOCKET_IFNAME": "lo",  # for torch.distributed, where a test starts that as well
                **self.environment,
            }
            ours, theirs = self._context.Pipe()
            process = self._context.Process(target=_serve, args=(slot.rank, environment, theirs), daemon=True)
            process.start()
            theirs.close()
            self._processes.append(process)
            self._pipes.append(ours)

    def _collect(self) -> tuple[list[Any], dict[int, str]]:
        results: list[Any] = [None] * self.size
        reports: dict[int, str] = {}
        missing = {pipe: rank for rank, pipe in enumerate(self._pipes)}
        deadline = time.monotonic() + self.timeout
        while missing and (ready := wait(list(missing), max(0.0, deadline - time.monotonic()))):
            for pipe in ready:
                assert isinstance(pipe, Connection)
                rank = missing.pop(pipe)
                try:
                    succeeded, answer = pipe.recv()
                except EOFError:
                    succeeded, answer = False, "died"
                if succeeded:
                    results[rank] = answer
                else:
                    reports[rank] = answer
                    deadline = min(deadline, time.monotonic() + 10.0)
        reports.update(dict.fromkeys(missing.values(), "no answer within the time limit"))
        return results, reports


def _serve(rank: int, environment: dict[str, str], pipe: Connection) -> None:
    """Main loop of one worker."""
    exit_with_parent()
    torch.set_num_threads(1)
    os.environ.update(environment)
    import horovod.torch as hvd

    hvd.init()
    while True:
        try:
            function, args = pipe.recv()
        except EOFError:
            hvd.shutdown()
            return
        try:
            pipe.send((True, function(rank, *args)))
        except BaseException:
            pipe.send((False, traceback.format_exc()))
