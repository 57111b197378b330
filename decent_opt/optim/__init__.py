"""Optimizers for decentralized and sparsified training.

`Decentralized` wraps any torch optimizer; `PDSGDM`, `CPDSGDM` and `LocalAdamW` are built on it. `AsynchronousISGD`,
`IASGD` and `ISAGA` do not gossip: they train with gradients that are sparsified to m/n blocks. `proximal` adds a
proximal step to any torch optimizer.

`connection.py` gives the wrapper its worker: that of `local_steps/`, or `allreduce.py` if gradients are averaged.
"""

from decent_opt.local_steps.state.replica import WEIGHT_LIKE_STATE
from decent_opt.optim.cpdsgdm import CPDSGDM
from decent_opt.optim.decentralized import Decentralized
from decent_opt.optim.local_adamw import LocalAdamW
from decent_opt.optim.pdsgdm import PDSGDM
from decent_opt.sparsification.async_isgd import AsynchronousISGD
from decent_opt.sparsification.iasgd import IASGD
from decent_opt.sparsification.isaga import ISAGA
from decent_opt.sparsification.proximal import L1, L2, Box, Regularizer, proximal

__all__ = [
    "CPDSGDM",
    "IASGD",
    "ISAGA",
    "L1",
    "L2",
    "PDSGDM",
    "WEIGHT_LIKE_STATE",
    "AsynchronousISGD",
    "Box",
    "Decentralized",
    "LocalAdamW",
    "Regularizer",
    "proximal",
]
