"""Fail every test after which the emulated GPU has a finding, in this process or in any that the tests have started.

The option `--gpu-suite` activates `suite.py`.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator

import pytest
from emulated_gpu.activation import is_active
from emulated_gpu.checks import take_findings

from tests.gpu.suite import Suite


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--gpu-suite", choices=["core", "all"], help="Run the tests of make test-gpu. Needs -m ''.")


def pytest_configure(config: pytest.Config) -> None:
    if suite := config.getoption("--gpu-suite", None):
        config.pluginmanager.register(Suite(runs_all=suite == "all"))
    # This precedes the fork server, so that all ranks inherit the variable.
    descriptor, path = tempfile.mkstemp(prefix="findings-")
    os.close(descriptor)
    os.environ["EMULATED_GPU_LOG"] = path
    config.add_cleanup(lambda: os.remove(path))


@pytest.fixture(autouse=True)
def no_findings() -> Iterator[None]:
    """A test that expects findings must remove them with `take_findings`."""
    yield
    if is_active() and (findings := take_findings()):
        pytest.fail("\n\n".join([f"The emulated GPU has {len(findings)} findings:", *findings[:10]]), pytrace=False)
