"""With FSDP2's `CPUOffloadPolicy`, local steps train, evaluate and save as they do with the shards on the GPU."""

from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, OffloadPolicy, fully_shard

from decent_opt import checkpoint, decentralize
from tests.gpu.frameworks import on_hosts
from tests.integrations.fsdp.small_fsdp import Net, loss_of, rows

pytestmark = [pytest.mark.gpu, pytest.mark.long]


def shards_after_training(folder, policy, options):
    net = Net(0).cuda()
    mesh = init_device_mesh("cuda", (2, dist.get_world_size() // 2), mesh_dim_names=("replicate", "shard"))
    for module in (net.first, net.second, net):
        fully_shard(module, mesh=mesh, offload_policy=policy)
    optimizer = decentralize(net, torch.optim.SGD(net.parameters(), lr=0.05, momentum=0.9), **options)
    for step in range(6):
        loss_of(net, rows(dist.get_rank(), step).cuda()).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == 2:
            with optimizer.averaged(), torch.no_grad():
                net(rows(0, 0).cuda())
            checkpoint.save(folder, model=net, optimizer=optimizer)
            checkpoint.load(folder, model=net, optimizer=optimizer)
    state = net.state_dict()
    optimizer.close()
    return [state[name].to_local().cpu() for name, _ in net.named_parameters()]


def compare(folder, pins, options):
    expected = shards_after_training(folder / "plain", OffloadPolicy(), options)
    found = shards_after_training(folder / "offloaded", CPUOffloadPolicy(pin_memory=pins), options)
    torch.testing.assert_close(found, expected)


@pytest.mark.parametrize(
    ("pins", "options"),
    [
        (True, {"algorithm": "cpd", "period": 2}),
        (False, {"algorithm": "onebit"}),
        (True, {"algorithm": "pd", "period": 2, "warmup_steps": 2}),
        (False, {"algorithm": "pd", "period": 3, "overlap_steps": 1}),
    ],
    ids=str,
)
def test_shards_may_stay_on_the_cpu(ranks, tmp_path, pins, options):
    on_hosts(ranks, partial(compare, tmp_path, pins, options), hosts=(0, 0, 1, 1))
