"""Run what .ci/run leaves out: the manual's build, the newest and oldest versions, the long tests and other programs.

Besides the needs of .ci/run, the further environments take 21 GB of disk, and the programs need root and iproute2.
The long network tests also need `apt install nftables wireguard-tools wireguard-go iputils-ping`, or they are skipped.
"""

import sys
from pathlib import Path

from stages import main


def shards(name: str, target: str, count: int) -> dict[str, str]:
    """Split a target's test files between stages. Raise the count when a stage takes over half of its time limit."""
    return {f"{name}-{index}": f"make {target} SHARD={index}/{count}" for index in range(1, count + 1)}


def programs(*keywords: str) -> dict[str, str]:
    """Give the tests that match each keyword a stage, and all other tests of programs one more."""
    selections = {keyword: keyword for keyword in keywords} | {"other": f"not ({' or '.join(keywords)})"}
    return {f"programs-{name}": f"make test-programs KEYWORDS='{words}'" for name, words in selections.items()}


# Every target installs what it needs. The install stages only keep that time out of the tests' limits.
STAGES = {
    "install": "make horovod",
    "docs": "make --keep-going docs test-docs",
    **shards("docs-long", "test-long-docs", 2),
    **{f"python-{which}": f"make test-installs KEYWORDS={which}" for which in ("oldest", "newest")},
    "install-newest": "make venv-newest",
    **shards("newest", "test-newest", 3),
    "install-oldest": "make venv-oldest",
    **shards("oldest", "test-oldest", 3),
    **shards("long", "test-long-cpu", 10),
    **shards("emulated", "test-long-emulated", 5),
    "one-gpu": "make test-gpu-emulated",
    "horovod": "make test-long-horovod",
    "install-programs": "make programs",
    **programs("llama_factory", "trl", "lightning", "verl"),
    "quantized": "make test-quantized",
}

if __name__ == "__main__":
    sys.exit(main(STAGES, Path(__file__).resolve().parents[1]))
