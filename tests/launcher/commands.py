"""Run `decent-opt run` in a new process, and check what it prints."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

from tests.helpers.ports import reserve_port

ROOT = Path(__file__).parents[2]
ACCELERATE = str(ROOT / "tests" / "launcher" / "scripts" / "accelerate_variants.py")
RUN_LINE = re.compile(r"\n  .* on \d+ hosts?\b.*; ")  # The report prints it in the first step.
BANNER = "2 ranks average their gradients with the {}-bit all-reduce"


def launch(folder: Path, *words: str, module: str = "decent_opt.cli") -> tuple[str, str]:
    """Run the launcher in a folder, check that it succeeds and cleans up, and return its stdout and stderr."""
    (folder / "options.json").write_text('{"bits": 3}', "utf-8")
    path = os.pathsep.join([str(folder), str(Path(sys.executable).parent), os.environ["PATH"]])
    env = {"PATH": path, "PYTHONPATH": str(ROOT), "TMPDIR": str(folder), "MASTER_PORT": str(reserve_port())}
    env = os.environ | env | {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-m", module, *(["run"] if module == "decent_opt.cli" else []), *words]
    with subprocess.Popen(command, cwd=folder, env=env, text=True, stdout=-1, stderr=-1) as process:
        try:
            printed, messages = process.communicate(timeout=280)
        finally:
            process.terminate()
    assert process.returncode == 0, messages
    assert not list(folder.glob("decent-opt-*"))
    return printed, re.sub("decent-opt: (rank 0 will name|no rank on this host has loaded).*\n", "", messages)


def check_active(printed: str, messages: str, bits: int) -> None:
    assert messages.count("decent-opt:") == 2, messages
    assert RUN_LINE.search(messages)
    assert "steps in total: sent" in messages
    assert BANNER.format(bits) in messages
    (result,) = [json.loads(line) for line in printed.splitlines() if line.startswith('{"')]
    ratio = result["ratio"] if "ratio" in result else result["logged"]["decent/compression_ratio"]
    assert 32 / (bits + 1) < ratio < 32 / bits
