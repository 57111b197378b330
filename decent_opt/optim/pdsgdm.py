"""PD-SGDM: periodic decentralized momentum SGD (arXiv 2008.10435).

    m_k <- mu m_k + g_k;   x_k <- x_k - eta m_k            every step, locally on each worker
    x_k <- sum_j w_kj x_j                                  every p-th step

By default (`momentum_sync="local"`), the momentum is never sent and never reset.
"""

from __future__ import annotations

from typing import Any, ClassVar

import torch
from torch.optim.optimizer import ParamsT

from decent_opt.config import drop_none
from decent_opt.optim.decentralized import Decentralized


class PDSGDM(Decentralized):
    """`torch.optim.SGD` with a gossip round every `period` steps.

        optimizer = PDSGDM(model.parameters(), lr=0.1, model=model, period=8, topology="ring")

    Args:
        params, lr, momentum, weight_decay, nesterov, dampening: As in `torch.optim.SGD`.
        period, topology, options: As in `Decentralized`. If None, the values come from `config` and otherwise default
            to 8 and "ring".
    """

    algorithm: ClassVar[str | None] = "pd"

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1e-3,
        momentum: float = 0.9,
        weight_decay: float = 0.0,
        nesterov: bool = False,
        dampening: float = 0.0,
        *,
        period: Any = None,
        topology: Any = None,
        **options: Any,
    ) -> None:
        base = torch.optim.SGD(
            params,
            lr=lr,
            momentum=momentum,
            weight_decay=weight_decay,
            nesterov=nesterov,
            dampening=dampening,
        )
        super().__init__(base, **drop_none(period=period, topology=topology), **options)
