"""Passing a number for an argument that selects the participating ranks raises `ConfigError`."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from decent_opt.errors import ConfigError
from decent_opt.integrations import ddp, fsdp


@pytest.mark.parametrize(
    ("name", "begins"),
    [
        ("hosts", "hosts must be"),
        ("process_group", "process_group must be"),
        ("mesh", "mesh must be"),
        ("ddp", "ddp must be"),
        ("meet", "meet must be"),
    ],
)
def test_number_as_group_argument_raises(name: str, begins: str) -> None:
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    make = {"mesh": fsdp.decentralize, "ddp": ddp.GossipState}.get(name, ddp.decentralize)
    arguments = [optimizer] if name == "ddp" else [model, optimizer]
    with pytest.raises(ConfigError, match=f"{begins} .*, got (2|int)"):
        make(*arguments, algorithm="pd", **{name: 2})
