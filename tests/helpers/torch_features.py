"""Marks for the tests of features that the oldest supported torch lacks."""

from importlib.util import find_spec

import pytest
import torch
from torch.distributed.fsdp._fully_shard._fsdp_param import FSDPParam

CAN_CHANGE_GLOO_TIMEOUT = hasattr(torch.distributed.ProcessGroup, "set_timeout")
HAS_MUON = hasattr(torch.optim, "Muon")
needs_muon = pytest.mark.skipif(not HAS_MUON, reason="torch 2.8 has no Muon")
MUON = pytest.param(getattr(torch.optim, "Muon", None), marks=needs_muon, id="Muon")
needs_replicate = pytest.mark.skipif(
    find_spec("torch.distributed._composable.replicate_with_fsdp") is None, reason="FSDP2 has no replicate in torch 2.8"
)
needs_uneven_columns = pytest.mark.skipif(
    "needs_nonzero_dim_padding" not in FSDPParam.__annotations__, reason="this torch shards only rows unevenly"
)


def muon_or_sgd(matrices, lr=1e-3, **muon_options):
    """Return an optimizer for tests that need a second one beside AdamW."""
    if HAS_MUON:
        return torch.optim.Muon(matrices, lr=lr, **muon_options)
    return torch.optim.SGD(matrices, lr=lr, momentum=0.9)
