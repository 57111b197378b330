"""Import the integration of every installed framework, as a job would.

The imports run in another process, because they patch the frameworks, print notices, and crash the interpreter if a
compiled extension was built for another torch.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from textwrap import shorten

from decent_opt.cli.doctor.host_checks import Finding, installed_version, release_of

# Name -> the distribution, and the modules to import. Ours begin with a dot.
INTEGRATIONS = {
    "launcher": ("torch", ".launcher.install"),
    "ddp": ("torch", ".integrations.ddp"),
    "fsdp": ("torch", ".integrations.fsdp .integrations._internal.fsdp.adapter .integrations._internal.fsdp1.adapter"),
    "deepspeed": ("deepspeed", "deepspeed .integrations.deepspeed .launcher.deepspeed_scripts"),
    "horovod": ("horovod", ".integrations.horovod"),
    "megatron": ("megatron-core", ".integrations._internal.megatron.adapter"),
    "accelerate": ("accelerate", ".integrations.accelerate"),
    "transformers": ("transformers", ".integrations.transformers"),
    "sft and dpo": ("trl", ".recipes.sft .recipes.dpo"),
}
OLDEST_TRL = (1, 14)  # for the recipes, as in pyproject.toml
_TIMEOUT = 240  # seconds; imports from a network file system can take minutes
_MARK = "decent-opt imported:"
_PROGRAM = f"""
import importlib, sys
if not sys.path[0]:
    del sys.path[0]  # A folder named datasets or deepspeed in the working directory is not part of the installation.
for modules in sys.argv[1:]:
    reason = ""
    try:
        for module in modules.split():
            importlib.import_module(module, "decent_opt")
    except Exception as error:
        reason = " ".join(f"{{type(error).__name__}}: {{error}}".split())
    print("\\n{_MARK}" + reason, flush=True)
"""


def check_integrations() -> list[Finding]:
    """Return one finding per integration. A framework that is not installed is not a problem."""
    skipped = {name: _reason_to_skip(distribution) for name, (distribution, _) in INTEGRATIONS.items()}
    names = [name for name, reason in skipped.items() if not reason]
    errors = dict(zip(names, import_errors([INTEGRATIONS[name][1] for name in names]), strict=True))
    findings = []
    for name, (distribution, _) in INTEGRATIONS.items():
        framework = f"{distribution} {installed_version(distribution)}"
        if skipped[name]:
            findings.append(Finding(name, skipped[name]))
        elif errors[name]:
            problem = f"the {name} integration cannot be imported with {framework}: {shorten(errors[name], 400)}"
            findings.append(Finding(name, f"fails with {framework}", problem))
        else:
            findings.append(Finding(name, f"imports with {framework}"))
    return findings


def import_errors(groups: Sequence[str]) -> list[str]:
    """Import each group of modules, and return its error or "". After a crash, a new process takes the rest."""
    errors: list[str] = []
    while remaining := groups[len(errors) :]:
        command = [sys.executable, "-c", _PROGRAM, *remaining]
        try:
            done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=_TIMEOUT)
            output = done.stdout
            ending = f"Python exited with status {done.returncode}"
        except subprocess.TimeoutExpired as expired:
            output = expired.stdout or b""
            ending = f"it did not finish within {_TIMEOUT} s"
        lines = output.decode(errors="replace").splitlines()
        errors += [line.removeprefix(_MARK) for line in lines if line.startswith(_MARK)]
        if len(errors) < len(groups):
            errors.append(ending)
    return errors


def _reason_to_skip(distribution: str) -> str:
    found = installed_version(distribution)
    if found is None:
        return f"{distribution} is not installed"
    if distribution == "transformers" and installed_version("accelerate") is None:
        return f"transformers {found} is installed, but its Trainer needs accelerate"
    if distribution == "trl" and release_of(found) < OLDEST_TRL:  # A script of the user's own can still use it.
        return f"trl {found} is installed, but these recipes need {'.'.join(map(str, OLDEST_TRL))}"
    return ""
