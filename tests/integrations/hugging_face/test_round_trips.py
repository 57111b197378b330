"""What a Trainer's save waits for on a long link does not grow with the number of ranks."""

import sys
from collections import Counter
from contextlib import ExitStack
from unittest import mock

import pytest
import torch.distributed as dist
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

from decent_opt.communication import DistributedTransport
from decent_opt.communication.groups import GROUP_DESCRIPTION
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
                stack.enter_context(counting(dist, "all_gather_object", ring))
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
