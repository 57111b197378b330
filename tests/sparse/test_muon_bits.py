"""Muon's whole gradients take 4 bits under the preset of `sparse`, from the same step on all ranks."""

from functools import partial
from unittest import mock

import pytest
import torch

from decent_opt.compression import hadamard
from decent_opt.config import DecentConfig
from decent_opt.config.method import SavedMethod, options_to_save, resolve_method
from decent_opt.replica.muon_bits import bits_for
from tests.helpers.torch_features import needs_muon
from tests.integrations.engines import launcher
from tests.sparse.prescribed import ADAMW, SGD, Run


class OwnMuon(torch.optim.SGD):
    """Another library's, which only its name tells."""


class Container(torch.optim.Optimizer):
    def __init__(self, *members):
        super().__init__([group for member in members for group in member.param_groups], {})
        self.members = members


def bits_by_step(rank, engine, makers, options, saved=None):
    with launcher(host_size=1, algorithm="sparse", **options) as output:
        run = Run(engine, makers[rank])
        if saved is not None:
            run.backward(0)  # The launcher attaches in the first pass.
            run.optimizer.zero_grad()
            run.attachment.resume_with(resolve_method(run.attachment.config, SavedMethod(options_to_save(saved))))
        bits = []
        sent = [0]
        for step in range(4):
            with mock.patch.object(hadamard, "encode", wraps=hadamard.encode) as encode:
                run.train([step])
            bits.append(encode.call_args.args[1].bits)
            sent.append(run.attachment.monitor.bytes_sent)
        return bits, sent[-1] - sent[-2], run.weights.tolist(), output.getvalue()


@needs_muon
@pytest.mark.parametrize("engine", ["ddp", "hsdp", "fsdp2"])
def test_muon_gets_4_bits_unless_the_user_sets_them(own_ranks, engine):
    makers = [torch.optim.Muon] * 2
    preset = own_ranks.run(bits_by_step, 2, (engine, makers, {}))
    chosen = own_ranks.run(bits_by_step, 2, (engine, makers, {"bits": 2}))
    assert [bits for bits, *_ in preset + chosen] == [[4] * 4] * 2 + [[2] * 4] * 2
    assert preset[0][1] > chosen[0][1]
    assert engine == "fsdp2" or preset[0][2] == preset[1][2]
    assert preset[0][3].count("whole gradients take 4 bits") == 1


MUON = partial(OwnMuon, lr=0.01)


def beside_idle_muon(parameters):
    optimizer = ADAMW(parameters)
    optimizer.unrelated = MUON([torch.nn.Parameter(torch.ones(2, 2))])
    return optimizer


@pytest.mark.parametrize(
    ("makers", "options", "saved", "expected"),
    [
        pytest.param([SGD, MUON], {}, None, [4] * 4, id="on one rank"),
        pytest.param([beside_idle_muon] * 2, {}, None, [4, 2, 2, 2], id="of another model"),
        pytest.param([ADAMW] * 2, {}, None, [2] * 4, id="AdamW"),
        pytest.param([MUON] * 2, {"tau": 1}, None, [4] * 4, id="fixed whole gradients"),
        pytest.param([MUON] * 2, {"tau": 0.5}, None, [4, 4, 2, 2], id="slices"),
        pytest.param([MUON] * 2, {}, DecentConfig(algorithm="sparse"), [4] * 4, id="resumed preset"),
        pytest.param([MUON] * 2, {}, DecentConfig(algorithm="sparse", bits=2), [2] * 4, id="resumed choice"),
    ],
)
def test_all_ranks_send_the_same_bits(own_ranks, makers, options, saved, expected):
    results = own_ranks.run(bits_by_step, 2, ("ddp", makers, options, saved))
    assert [bits for bits, *_ in results] == [expected] * 2


def test_muon_is_found_in_containers_and_in_groups():
    first, second = (torch.nn.Parameter(torch.ones(2, 2)) for _ in range(2))
    assert bits_for([Container(ADAMW([first]), Container(MUON([second])))]) == 4
    assert bits_for([ADAMW([{"params": [first], "use_muon": True}])]) == 4
    assert bits_for([Container(ADAMW([{"params": [first], "use_muon": False}]), SGD([second]))]) == 2
