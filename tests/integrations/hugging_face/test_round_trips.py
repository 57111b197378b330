"""The votes of a save take few round trips with any number of ranks, and sharing their transport causes no hang."""

import sys
from collections import Counter
from contextlib import ExitStack
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

from decent_opt.communication import DistributedTransport, control
from decent_opt.communication.groups import GROUP_DESCRIPTION
from decent_opt.errors import Disagreement, PeerLost
from decent_opt.integrations._internal.hugging_face.saving import Saving
from decent_opt.integrations.accelerate import prepare
from tests.helpers.combinations import quick
from tests.helpers.own_layout import launcher
from tests.integrations.hugging_face import sharded_trainer as small
from tests.integrations.hugging_face.environment import launched, on_hosts
from tests.integrations.hugging_face.small_trainer import NEW

pytestmark = [pytest.mark.timeout(300), pytest.mark.skipif(not NEW, reason="ZeRO and FSDP2 need transformers 5")]
MAX_ROUND_TRIPS = 50  # 5 s at 100 ms


def count_save(rank, root, kind, hosts, options):
    counts = Counter()

    def counting(owner, name, weight):
        original = getattr(owner, name)

        def call(*args, **kwargs):
            counts.update(weight(*args, **kwargs))
            return original(*args, **kwargs)

        return mock.patch.object(owner, name, call)

    def crossing(transport, sends, receives):
        peers = [transport.in_world[peer] for peer in (*sends, *receives)]
        return {"round trips": any(hosts[peer] != hosts[rank] for peer in peers)}

    def ring(items, item, group=None):
        return {"rings": group is not None and group.group_desc == GROUP_DESCRIPTION}

    class CountingTrainer(Trainer):
        def _maybe_log_save_evaluate(self, *args, **kwargs):
            with ExitStack() as stack:
                stack.enter_context(counting(DistributedTransport, "__init__", lambda *_, **__: {"groups": 1}))
                stack.enter_context(counting(DistributedTransport, "gather", lambda *_: {"gathers": 1}))
                stack.enter_context(counting(DistributedTransport, "_exchange_bytes", crossing))
                stack.enter_context(counting(dist, "all_gather", ring))
                super()._maybe_log_save_evaluate(*args, **kwargs)

    sys.modules["decent_opt.communication.connect"]._controls.clear()  # An earlier test may have had other hosts.
    engine = launched() if kind == "ddp" else small.as_on_gpus(kind, hosts)
    with engine, on_hosts(hosts), launcher(recovery=True, **options):
        settings = {"state_dict_type": "SHARDED_STATE_DICT"} if kind == "fsdp" else {}
        arguments = {"max_steps": 1, "save_steps": 1, "eval_strategy": "no", "save_total_limit": 1}
        arguments |= {"use_cpu": True} if kind == "ddp" else {}
        args = TrainingArguments(
            **small.arguments_of(root, small.Setup(kind, {}, hosts, False, arguments=arguments, settings=settings))
        )
        CountingTrainer(AutoModelForCausalLM.from_pretrained(root / "base"), args, train_dataset=small.ROWS).train()
    assert (root / hosts[rank] / "checkpoint-1" / "decent_recovery.json").stat().st_size
    return counts


@pytest.mark.parametrize("job", quick(["fsdp"], ["fsdp", "zero3", "ddp", "ddp cpd"]))
def test_a_save_connects_no_group_and_takes_few_round_trips(deepspeed_ranks, tmp_path, job):
    kind, _, method = job.partition(" ")
    options = {"algorithm": method} if method else {}
    found = []
    for hosts in ("aabb", "aaabbb"):
        small.save_base(tmp_path / hosts)
        by_rank = deepspeed_ranks.run(count_save, len(hosts), (tmp_path / hosts, kind, hosts, options))
        assert not any(counts["groups"] or counts["rings"] for counts in by_rank)
        assert all(counts["round trips"] <= min(2 * counts["gathers"], MAX_ROUND_TRIPS) for counts in by_rank)
        found.append(by_rank[0])
    few, many = found
    assert few["round trips"] > 0
    assert many["gathers"] == few["gathers"]


def fail_while_saving(rank, folder):
    control()
    discarded = []
    with pytest.raises(PeerLost if rank else PermissionError), Saving().checkpoint(folder, discarded.append):
        mock.Mock(side_effect=None if rank else PermissionError)()
    assert not discarded
    return control().gather(rank)


def test_an_error_in_one_ranks_save_reaches_the_others_at_once(deepspeed_ranks, tmp_path):
    assert deepspeed_ranks.run(fail_while_saving, 2, (tmp_path,), timeout=60) == [[0, 1]] * 2


def prepare_with_different_hosts(rank):
    control()
    model = torch.nn.Linear(4, 4)
    config = {"algorithm": "pd"} | ({"host_size": 2} if rank else {})
    with launched(), pytest.raises(Disagreement):
        prepare(Accelerator(cpu=True), model, torch.optim.SGD(model.parameters(), 0.1), config=config)


def test_ranks_with_different_options_meet_although_the_control_transport_exists(deepspeed_ranks):
    deepspeed_ranks.run(prepare_with_different_hosts, 2, timeout=60)
