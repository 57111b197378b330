"""Which calls of a model count as its forward passes."""

import copy
import pickle
from unittest import mock

import pytest
import torch
from torch import nn

from decent_opt.exchange.replacements import Replacements
from decent_opt.integrations._internal.forward_passes import follow_forward_passes


class Generator(nn.Linear):
    @torch.no_grad()
    def generate(self, x):
        return self(x)


def test_only_the_outermost_call_counts_and_a_failed_one_does_not_communicate():
    model = nn.Sequential(Generator(2, 2))
    earlier, sharded = mock.Mock(), mock.Mock()
    follow_forward_passes(model, earlier, first := Replacements())
    follow_forward_passes(model, sharded, second := Replacements())
    first.undo()
    x = torch.ones(2)
    with pytest.raises(RuntimeError, match="shapes"):
        model(torch.ones(3))
    model[0].generate(x)
    for called in (model, copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
        called(x)
    begin, leave, end = mock.call.begin_forward, mock.call.leave_pass(), mock.call.end_pass(is_backward=False)
    assert sharded.mock_calls == [begin(True), leave, begin(False), leave, end, begin(True), leave, end]
    assert not earlier.mock_calls
    second.undo()
    assert not any(module._forward_hooks or module._forward_pre_hooks for module in model.modules())
