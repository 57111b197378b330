"""The Trainer with `shard_group_size="host"`."""

import pytest

from tests.integrations.hugging_face import test_trainer_sharded as sharded
from tests.integrations.hugging_face.sharded_trainer import Setup

pytestmark = [*sharded.pytestmark, pytest.mark.long]


@pytest.mark.parametrize(("kind", "method"), [("fsdp", "1-bit"), ("fsdp", "allreduce"), ("zero3", "allreduce")])
def test_trains_saves_and_resumes(deepspeed_ranks, tmp_path, kind, method):
    sharded.check(deepspeed_ranks, tmp_path, Setup(kind, sharded.METHODS[method] | {"shard_group_size": "host"}))
