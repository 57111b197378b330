"""One pool of real ranks for the whole session: starting a rank costs seconds, a call milliseconds."""

from __future__ import annotations

import gc
import os
import secrets
import sys
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import suppress
from importlib.metadata import version
from pathlib import Path
from unittest import mock

import pytest
import torch
from emulated_gpu import activation, build
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from decent_opt.monitoring.process import process as monitoring
from decent_opt.testing import RankPool
from tests.helpers import budget, preload

FRAMEWORK_FOLDERS = {"differential", "integrations", "launcher", "recipes", "sparse"}
# Their files take long even if they have few tests, because they start interpreters or train with a framework.
SLOW_FOLDERS = FRAMEWORK_FOLDERS | {
    "benchmarks",
    "docs",
    "faults",
    "gpu",
    "islands",
    "packaging",
    "programs",
    "released",
}

# A gloo group has three threads and uses 0.15% of a core while idle. DeepSpeed's engines and FSDP's meshes leak groups
# that cannot be freed. Above these numbers of threads in a rank, new ranks are cheaper than the polling.
MAX_THREADS_BETWEEN_TESTS = 100
MAX_THREADS_BETWEEN_MODULES = 20


@pytest.fixture(autouse=True)
def restore_environment() -> Iterator[None]:
    """Undo a test's changes to the environment, which the subprocesses of later tests would inherit.

    `monkeypatch` only undoes what the test sets itself, but the launcher and the frameworks also export variables.
    """
    with mock.patch.dict(os.environ):
        yield


@pytest.fixture(scope="session", autouse=True)
def fork_server(request: pytest.FixtureRequest) -> None:
    """Start the fork server before any test does, so that no test determines the modules and environment of ranks."""
    items = [item for item in request.session.items if _folder_of(item) != "horovod"]  # It preloads its own modules.
    pools = {name for item in items for name in item.fixturenames if name.endswith("ranks")}
    if not pools:
        return
    uses_frameworks = "deepspeed_ranks" in pools or any(_folder_of(item) in FRAMEWORK_FOLDERS for item in items)
    preload.start_fork_server(preload.COMMON + (preload.FRAMEWORKS if uses_frameworks else []))


@pytest.fixture(scope="session")
def session_pool() -> Iterator[RankPool]:
    # A test's ranks have next to nothing to finish when one of them has failed.
    with RankPool(timeout=100, patience=5) as pool:
        yield pool


@pytest.fixture(scope="module")
def ranks(session_pool: RankPool) -> Iterator[RankPool]:
    """Yield the session's pool, and release its process groups after the module so that idle ranks use no CPU time."""
    yield session_pool
    _replace_patched_ranks(session_pool)
    session_pool.release_groups()
    _replace_leaking_ranks(session_pool, MAX_THREADS_BETWEEN_MODULES)


class RestartingPool(RankPool):
    """Restarts all ranks when the world size grows, so that they have all run the same functions.

    Otherwise a new rank would wait in its first `enable()` for those that have already passed theirs.
    """

    def run(self, function, n, args=(), timeout=None):
        if self._world is not None and n > self._world[0]:
            self._stop()
        return super().run(function, n, args, timeout)


@pytest.fixture(scope="module")
def own_ranks() -> Iterator[RankPool]:
    """Yield a pool for one module whose tests leave something in their ranks that would affect other modules.

    Meshes leak process groups, and reverting the launcher's patches also removes those on which other tests rely.
    """
    with RestartingPool(timeout=200, patience=5) as pool:
        yield pool


@pytest.fixture(scope="module")
def deepspeed_ranks() -> Iterator[RankPool]:
    """Yield a pool for one module, because DeepSpeed keeps state in globals and its engines leak process groups."""
    with RankPool(timeout=150) as pool:
        yield pool


@pytest.fixture(autouse=True)
def limit_leaked_groups(request: pytest.FixtureRequest) -> Iterator[None]:
    """Replace the ranks of a test's pools afterwards if they have accumulated many process groups."""
    yield
    for value in (request.node.funcargs or {}).values():
        if isinstance(value, RankPool):
            _replace_leaking_ranks(value, MAX_THREADS_BETWEEN_TESTS)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--all-cases", action="store_true", help="do not treat the cases in nightly_cases.txt as long")
    parser.addoption("--cpu-profile", metavar="FILE", help="append the CPU time of each test to this file")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.cpu_profile:
        config.pluginmanager.register(budget.CpuProfile(config.rootpath / config.option.cpu_profile))
    _rewrite_helper_assertions()
    # How many examples hypothesis draws; a test that needs more or fewer takes a multiple.
    # Every run draws the same examples, and no check depends on the machine's load. `@settings` inherits this.
    repeatable = settings(derandomize=True, database=None, deadline=None, suppress_health_check=[HealthCheck.too_slow])
    settings.register_profile("quick", repeatable, max_examples=20)
    settings.register_profile("long", repeatable, max_examples=100)
    settings.load_profile("quick" if config.option.markexpr == "not long" else "long")
    # Hypothesis also draws the constants of our imported modules, which differ with the tests that ran before.
    if hasattr(providers, "_local_constants"):
        providers._get_local_constants = lambda: providers._local_constants
    # Models that are not there are asked for in tests; the hub would be tried six times, which takes 47 s.
    os.environ["HF_HUB_OFFLINE"] = "1"
    # Otherwise islands would generate a secret in the developer's home folder.
    os.environ.setdefault("DECENT_OPT_SECRET", secrets.token_hex(32))
    # Two cores are shared by up to eight ranks; and sums keep one order, whatever the machine.
    torch.set_num_threads(1)
    # gloo's receiving thread spins while a sender holds the connection's lock. With more ranks than cores, this policy
    # keeps it from preempting that sender, which halves the CPU time of small collectives. Child processes inherit it.
    with suppress(AttributeError, OSError):  # It needs Linux.
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    # Triton asks for this when it is imported.
    if not torch.cuda.is_available():
        os.environ.setdefault("TRITON_INTERPRET", "1")
    config.option.loadscopereorder = False  # xdist keeps the order of `pytest_collection_modifyitems`.


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector away from imported modules and test items, which live until the process ends."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_sessionfinish() -> None:
    monitoring.leader = None  # A run that some test has left open must not print after pytest's summary.


def pytest_runtest_setup(item: pytest.Item) -> None:
    needs_emulation = item.get_closest_marker("emulated") is not None
    lacks_device = item.get_closest_marker("gpu") is not None and not torch.cuda.is_available()
    if lacks_device or (needs_emulation and not activation.is_active()):
        pytest.skip(f"needs the emulated GPU, but {build.why_unavailable() or 'tests/emulator is not on PYTHONPATH'}")
    cell = item.callspec.params.get("cell") if hasattr(item, "callspec") else None
    is_stage_0_in_bf16 = (getattr(cell, "stage", None), getattr(cell, "dtype", None)) == (0, "bf16")
    is_stage_0_in_bf16 |= item.get_closest_marker("stage_0_in_bf16") is not None
    if is_stage_0_in_bf16 and version("deepspeed").startswith("0.18."):
        pytest.skip("DeepSpeed 0.18 neither scales nor zeroes gradients correctly in stage 0 with bf16")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
    if not config.option.all_cases:
        budget.mark_nightly_cases(items, set(budget.LIST.read_text("utf-8").splitlines()))
    yield  # `-m` deselects tests here.
    if hasattr(config, "workerinput"):
        # xdist hands out whole files. Start the slow ones first, so that no core is idle while the last one runs.
        sizes = Counter(item.path for item in items)
        items.sort(key=lambda item: (_folder_of(item) not in SLOW_FOLDERS, -sizes[item.path]))


def _rewrite_helper_assertions() -> None:
    """Make failed assertions in helper modules show their values, as those in test modules do."""
    folder = Path(__file__).parent
    for path in folder.rglob("*.py"):
        module = ".".join(path.relative_to(folder.parent).with_suffix("").parts)
        if not path.name.startswith("test_") and module not in sys.modules:
            pytest.register_assert_rewrite(module)


def _folder_of(item: pytest.Item) -> str:
    """Return the name of the top-level folder in `tests/` that contains a test."""
    return item.nodeid.removeprefix("tests/").partition("/")[0]


def _replace_patched_ranks(pool: RankPool) -> None:
    """Stop a pool's ranks if a test has left a patch in torch, so that no other module's results depend on it.

    For example, ZeRO-3 leaves its own `linear` behind, which changes the order of the gradients in DDP's buckets.
    """
    if pool._world is not None:
        size, _ = pool._world  # Another size would need a new process group.
        if any(pool.run(preload.replaced_functions, size)):
            pool._stop()


def _replace_leaking_ranks(pool: RankPool, max_threads: int) -> None:
    """Stop a pool's ranks if one has too many threads. The next call starts new ranks. This needs Linux."""
    for process in pool._processes:
        with suppress(OSError):
            if len(os.listdir(f"/proc/{process.pid}/task")) > max_threads:
                pool._stop()
                return
