"""For each source file that orders streams, the scenarios that need its calls. `test_stream_calls.py` runs them.

A scenario is a picklable function without arguments, which runs on two hosts of one rank each, over NCCL. It must have
no finding as it is, and one of a file's scenarios must have a race if any one `wait_stream`, `wait_event` or
`record_stream` of that file is ignored. They run in order until one does, so the cheapest comes first. Prefer a loop of
`frameworks.py`, and call the code directly only for what no training run needs.
"""

from functools import partial
from unittest import mock

import torch
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.utils.checkpoint import checkpoint

from decent_opt import Decentralized
from decent_opt.communication import connect
from decent_opt.communication.background import Background
from decent_opt.communication.host_copy import HostCopy, to_device, wait_for_copies
from decent_opt.exchange.running_sums import Difference, Earlier
from decent_opt.integrations._internal.fsdp1.backlog import Backlog
from decent_opt.integrations.ddp_compressed import CompressedState, compressed_hook
from decent_opt.local_steps import host_gradients
from decent_opt.local_steps.state.next_pass import NextPass, next_pass_of
from tests.gpu.frameworks import batches, ddp, flat, fsdp2, launched, network, train, zero
from tests.helpers.long_link import link


def ddp_allreduce():
    launched(ddp)


def onebit():
    model = network().cuda()
    optimizer = Decentralized(torch.optim.AdamW(model.parameters()), algorithm="onebit")
    train(model, optimizer=optimizer)
    optimizer.close()


def compressed_hook_in_bf16():
    ddp(lambda model: CompressedState("sign", model=model), compressed_hook, dtype=torch.bfloat16)


def sharded_zero3():
    """The first all-gather of a pass checks all shards, also one that the compute stream has just edited."""
    launched(partial(zero, 3, after_step=lambda model: model[1].weight.ds_tensor.detach().mul_(0.5)))


def zero3_on_a_long_link():
    """The reduction's stream reads autograd's own gradients, which are freed before their transfer."""

    def reuse_freed_memory(parameter):
        torch.stack([parameter.new_zeros(parameter.ds_shape) for _ in range(8)])

    def add_hooks(model):
        for parameter in model.parameters():
            parameter.register_post_accumulate_grad_hook(reuse_freed_memory)

    with link(0.04):
        launched(partial(zero, 3, after_step=add_hooks, contiguous_gradients=False, reduce_bucket_size=1))


def fsdp2_on_a_long_link():
    with link(0.04):
        launched(fsdp2)


def replicated_zero3_in_fp16():
    launched(partial(zero, 3, "fp16"), shard_group_size=1)


def copies_of_dropped_tensors():
    used = torch.zeros(4, device="cuda")
    dropped = torch.zeros(4, device="cuda")
    message = HostCopy(used + 1).read()  # of a temporary, like the statistics of a round
    to_device(message, used)
    to_device(message, dropped)
    del dropped  # as when a round fails before it has waited for its copies
    torch.zeros(4, device="cuda")
    wait_for_copies(used.device)
    assert used.tolist() == [1] * 4


def exchanges_without_futures():
    """DDP keeps its buckets, and waits for each future."""
    background = Background(connect())
    used = torch.zeros(4, device="cuda")
    dropped = torch.zeros(4, device="cuda")
    background.run(partial(used.add_, 1), used)
    background.run(dropped.zero_, dropped)
    del dropped  # as when a backward pass fails
    torch.zeros(4, device="cuda")
    background.wait()
    assert used.tolist() == [1] * 4


def dropped_earlier_mean():
    """The backward pass makes the copy, and can reuse its memory as soon as the exchange has dropped it."""
    total = torch.ones(4, device="cuda")
    difference = Difference(total, [Earlier(slice(4), total.clone())], mean=lambda rows: iter(()), ranks=1)
    torch.cuda.synchronize()
    with torch.cuda.stream(torch.cuda.Stream()):
        list(difference.around(iter(())))
    del difference
    torch.zeros(4, device="cuda")
    torch.cuda.synchronize()
    assert total.tolist() == [1] * 4


def backlog_of_fsdp1():
    """The backlog bounds memory, so training has no race without it."""
    backlog = Backlog()
    gradients = torch.ones(2, 4, device="cuda")
    torch.cuda.synchronize()
    with torch.cuda.stream(torch.cuda.Stream()):
        for gradient in gradients:
            gradient.div_(2)
            backlog.add(gradient.device)
    backlog.wait(gradients.device)
    gradients[0].zero_()  # The next gradient can take its memory.


def early_gradient_access_in_fsdp1():
    """Completing a gradient writes the tensor that the script has kept and just read, and is then read itself."""

    def loop():
        model = FullyShardedDataParallel(network(), device_id=0, use_orig_params=True)
        kept = []
        for x in batches(next(model.parameters()))[0]:
            model(x).square().mean().backward()
            for gradient in kept:
                gradient.sum()
            kept = [parameter.grad for parameter in model.parameters() if parameter.grad is not None]
        torch.cat(kept)

    launched(loop, micro_batches=3)


class Branches(torch.nn.Module):
    """Runs one branch on a second stream. With `recomputes`, each gets its gradients twice in a backward pass."""

    def __init__(self, recomputes):
        super().__init__()
        self.left = network().cuda()
        self.right = network().cuda()
        for layer in (*self.left[:-1], *self.right[:-1]):  # With gaps in a weight, the sum replaces its gradient.
            layer.weight.data = layer.weight.data.repeat(1, 2)[:, ::2]
        self.stream = torch.cuda.Stream()
        self.run = partial(checkpoint, use_reentrant=True) if recomputes else lambda branch, x: branch(x)

    def forward(self, x):
        main = torch.cuda.current_stream()
        x = x.detach().requires_grad_()
        for _ in range(2):
            left = self.run(self.left, x)
            self.stream.wait_stream(main)
            with torch.cuda.stream(self.stream):
                right = self.run(self.right, x)
            main.wait_stream(self.stream)
            x.record_stream(self.stream)
            right.record_stream(main)
            x = left + right
        return x


def host_sums_of_two_streams(recomputes=False):
    """Both ranks act as one host. A bucket has gradients of both streams."""
    model = Branches(recomputes)
    parameters = list(model.parameters())
    inside = connect()
    gradients = host_gradients.HostGradients(inside, model, parameters[0].device)
    gradients.watch(parameters)
    next_pass = NextPass()
    next_pass_of.update(dict.fromkeys(parameters, next_pass))
    with mock.patch.object(host_gradients, "BUCKET_BYTES", 3 * parameters[0].nbytes):
        for x, _ in batches(parameters[0]):
            next_pass.averages = True
            model(x).square().mean().backward()
            means = gradients.transport.gather(flat(parameter.grad for parameter in parameters).tolist())
            assert means[0] == means[1]
            model.zero_grad()
    gradients.transport.close()
    inside.close()


SCENARIOS = {
    "decent_opt/allreduce/sharded/cache.py": [sharded_zero3],
    "decent_opt/communication/host_copy.py": [onebit, copies_of_dropped_tensors],
    "decent_opt/communication/background.py": [ddp_allreduce, exchanges_without_futures],
    "decent_opt/communication/side_stream.py": [sharded_zero3],
    "decent_opt/exchange/running_sums.py": [dropped_earlier_mean],
    "decent_opt/local_steps/host_gradients.py": [host_sums_of_two_streams, partial(host_sums_of_two_streams, True)],
    "integrations/_internal/ddp/hook_state.py": [compressed_hook_in_bf16],
    "integrations/_internal/deepspeed/gradient_shards.py": [replicated_zero3_in_fp16],
    "integrations/_internal/deepspeed/sharded/stage3_gradients.py": [zero3_on_a_long_link],
    "integrations/_internal/deferred_gradients.py": [fsdp2_on_a_long_link],
    "integrations/_internal/fsdp1/backlog.py": [backlog_of_fsdp1],
    "integrations/_internal/fsdp1/incomplete.py": [early_gradient_access_in_fsdp1],
}
