"""CPD-SGDM: PD-SGDM that sends compressed differences to public copies of the parameters (arXiv 2008.10435).

m_k <- mu m_k + g_k;   x_k <- x_k - eta m_k                     every step, locally on each worker
x_k <- x_k + gamma sum_j w_kj (xhat_j - xhat_k)                 every p-th step, with the old copies
q_k = Q(x_k - xhat_k), sent;   xhat_j <- xhat_j + q_j           overlaps with the next p steps
"""

from __future__ import annotations

from typing import ClassVar

from decent_opt.optim.pdsgdm import PDSGDM


class CPDSGDM(PDSGDM):
    """`PDSGDM` with `algorithm="cpd-paper"`. The default sign compression sends 1/32 of the bytes of float32.

        optimizer = CPDSGDM(model.parameters(), lr=0.1, model=model, compressor="topk:share=0.01")

    Args:
        params, lr, momentum, weight_decay, nesterov, dampening: As in `torch.optim.SGD`.
        period, topology, options: As in `Decentralized`. The main options are compressor (default "sign"), order
            (default "paper") and gamma (chosen for the compressor by default). The topology must have one symmetric
            mixing matrix for all rounds.
    """

    algorithm: ClassVar[str | None] = "cpd-paper"
