"""Damaged or unused files of ours in a framework's checkpoint are reported."""

import pytest

from decent_opt import ConfigError, DecentConfig, DecentError
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.integrations._internal.block_files import load_blocks, save_blocks
from decent_opt.integrations._internal.hugging_face.run_file import RUN_FILE, saved_method
from decent_opt.testing import run_ranks


def test_a_damaged_run_file_on_one_host_raises_on_all(tmp_path):
    (tmp_path / "1").mkdir()
    (tmp_path / "1" / RUN_FILE).write_text('{"allreduce_bits": 4, "met')

    def check(rank):
        with pytest.raises(DecentError, match=RUN_FILE):
            saved_method(str(tmp_path / str(rank)), 20)

    run_ranks(check, 2, "loopback")


def test_damaged_or_ignored_state_of_blocks_is_named(tmp_path, caplog):
    blocks = QuantizedAllReduce.from_config(DecentConfig(algorithm="blocks"))
    save_blocks(blocks, tmp_path)
    (file,) = tmp_path.rglob("*.pt")
    file.write_bytes(file.read_bytes()[:100])
    with pytest.raises(ConfigError, match=file.name):
        load_blocks(blocks, tmp_path)
    load_blocks(QuantizedAllReduce.from_config(DecentConfig(bits=4)), tmp_path)
    assert f"{file.parent} is ignored" in caplog.text
