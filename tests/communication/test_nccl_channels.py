"""A send between hosts gets two channels, through a field of NCCL's config that torch does not expose."""

import copy
import ctypes

import pytest
import torch
import torch.distributed as dist

from decent_opt.communication.nccl_channels import set_channels_per_peer

pytestmark = pytest.mark.skipif(
    not dist.is_nccl_available() or torch.cuda.nccl.version() < (2, 29), reason="needs torch with NCCL 2.29"
)
CHANNELS_PER_NET_PEER = 18  # the field's index among the 32-bit words of `ncclConfig_t`


def words_of(config):
    return list((ctypes.c_int * 20).from_address(config.unsafe_get_ptr()))


@pytest.mark.parametrize(("ranks", "changes"), [(2, {CHANNELS_PER_NET_PEER: 2}), (9, {})])
def test_only_the_channels_per_peer_change_and_torch_keeps_them(ranks, changes):
    options = dist.ProcessGroupNCCL.Options()
    options.config.max_ctas = 4
    options.config.nvls_ctas = 7
    before = words_of(options.config)
    assert before[CHANNELS_PER_NET_PEER - 1] == 7

    set_channels_per_peer(options.config, ranks)
    copied = copy.deepcopy(options)
    assert {index: word for index, word in enumerate(words_of(copied.config)) if word != before[index]} == changes
