"""Run the guide's commands for two hosts in their order, in network namespaces with separate folders."""

import re
import shutil

import pytest

from tests.docs import quickstart
from tests.docs.blocks import BLOCKS
from tests.helpers.namespaces import two_hosts
from tests.recipes.small_jobs import write_model

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

PAGES = ("two-hosts.md", "fine-tune.md", "choose.md", "checkpoint.md")
EXPORTS, *SCRIPTS = (block.text for page in PAGES for block in BLOCKS if (block.page, block.language) == (page, ""))
(CHAT,) = (block.text for block in BLOCKS if (block.page, block.language) == ("fine-tune.md", "text"))


def run_on_both(hosts, script):
    jobs = []
    for host in (0, 1):
        exports = EXPORTS.replace("RANK=0", f"RANK={host}").replace("10.0.0.1", hosts.cluster.address(0))
        jobs.append(hosts.start(host, f"cd disk{host}\nexport HF_HUB_OFFLINE=1 HF_HOME=$PWD/cache\n{exports}{script}"))
    hosts.finish(jobs)


def test_guide_leads_to_a_model_that_survives_a_lost_host(tmp_path):
    first = tmp_path / "disk0"
    write_model("HuggingFaceTB/SmolLM2-135M-Instruct", first)  # a tiny model with the name of the real one
    (first / "train.py").write_text(quickstart.SCRIPT, "utf-8")
    (first / "chats.jsonl").write_text(CHAT, "utf-8")
    shutil.copytree(first, tmp_path / "disk1")

    with two_hosts(tmp_path, []) as hosts:
        for script in SCRIPTS:
            run_on_both(hosts, script)
        assert len(re.findall("steps in total.*: sent", hosts.logs())) == "".join(SCRIPTS).count("decent-opt run")
        assert all('"micro_batches": 4' in script for script in SCRIPTS if "train.py" in script)
        assert "Training on 1 chat." in hosts.logs()
        assert "--compare: with plain FSDP2" in hosts.logs()
        assert (first / "runs/mine/model.safetensors").exists()

        logged_steps = hosts.logs().count("{'loss':")
        shutil.rmtree(first / "runs/safe")
        run_on_both(hosts, SCRIPTS[-1])
        assert hosts.logs().count("{'loss':") == logged_steps > 0  # The job has not started over.

    recovered, uninterrupted = (first / "runs" / name / "model.safetensors" for name in ("safe", "sft_135m_laptop"))
    assert recovered.read_bytes() == uninterrupted.read_bytes()
