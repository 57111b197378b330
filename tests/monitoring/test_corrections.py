"""A warning that gradients are not compressed is taken back if they later are."""

import torch

from tests.integrations.engines import launcher


def bypass_ddp_at_first(rank, later_model):
    with launcher(host_size=1, algorithm="allreduce") as output:
        torch.manual_seed(0)
        models = [torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64)) for _ in range(2)]
        optimizers = [torch.optim.SGD(model.parameters(), 0.01) for model in models]
        steps = [(models[0].module, optimizers[0])] * 4 + [(models[later_model], optimizers[later_model])] * 3
        for model, optimizer in steps:
            model(torch.ones(64)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        return output.getvalue()


def test_the_warning_is_taken_back_once_and_only_for_its_model(own_ranks):
    for later_model, corrections in ((0, 1), (1, 0)):
        first, second = own_ranks.run(bypass_ddp_at_first, 2, (later_model,))
        assert first.count("Linear is not compressed") == 1
        assert first.count("gradients now pass through decent-opt") == corrections
        assert not second
