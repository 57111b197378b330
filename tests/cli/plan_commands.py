"""Read the commands that `decent-opt plan` prints."""

from __future__ import annotations

import shlex

from torch.distributed.run import get_args_parser

from decent_opt.config import DecentConfig
from decent_opt.run import read_arguments


def launched(line: str) -> tuple[DecentConfig | None, str, str]:
    """Parse a command with the launcher's and torchrun's own parsers; return its options, hosts and ranks per host."""
    words = shlex.split(line.replace("\\\n", "").replace("$NODE_RANK", "0"))
    config = None
    if words[0] == "decent-opt":
        given = read_arguments(words[2:])
        assert given.is_command
        config = DecentConfig.load(given.config or "allreduce")
        words = [given.script, *given.flags]
    assert words[0] == "torchrun"
    torchrun = get_args_parser().parse_args(words[1:])
    assert torchrun.training_script == "train.py"
    return config, torchrun.nnodes, torchrun.nproc_per_node
