"""Run the commands of the manual for two rented hosts, with a tiny model, behind firewalls with one open UDP port."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from emulated_gpu.build import why_unavailable
from safetensors.torch import load_file

from tests.docs.blocks import ROOT
from tests.helpers.namespaces import Hosts, two_hosts
from tests.recipes.small_jobs import SAVED_STEP, STEPS, copy_small_job

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

PAGE = (ROOT / "recipes/launch/README.md").read_text("utf-8")
OUTPUT = "runs/sft_8b_lora"
# `ip netns exec` gives each script its own mounts.
PREAMBLE = """
mkdir -p disk{host}/job disk{host}/run
mkdir -p -m 700 disk{host}/wireguard
mount -n --bind disk{host}/wireguard /etc/wireguard
mount -n --bind disk{host}/run /run
cd disk{host}/job
export HF_HOME=$PWD/cache HF_HUB_OFFLINE=1 PYTHONPATH={root}/tests/emulator CUDA_VISIBLE_DEVICES=0
"""


class Reader:
    """Follows the page. The first line of each block says where it runs."""

    def __init__(self, hosts: Hosts) -> None:
        self.hosts = hosts
        self.values = {"PUBLIC_ADDRESS_0": hosts.cluster.address(0)}
        self.exports: list[str] = []

    def folder(self, host: int) -> Path:
        return self.hosts.folder / f"disk{host}" / "job"

    def follow(self, heading: str, only: int | None = None) -> None:
        """Run the blocks of a section, on all hosts that they name or only on one."""
        section = PAGE.split(f"\n### {heading}\n")[1].partition("\n##")[0]
        places = {"both hosts": (0, 1), "the survivor": (0, 1), "host 0": (0,), "host 1": (1,)}
        for place, script in re.findall(r"```bash\n(.*?)\n(.*?)```", section, re.DOTALL):
            if place.endswith("(not tested)"):
                continue
            named = places[place.removeprefix("# On ")]
            self.hosts.finish([self._start(host, script) for host in named if only in (None, host)], 600)
            self.exports += re.findall("^export .*", script, re.MULTILINE)
            if "wg pubkey" in script:
                for host in named:
                    printed = (self.hosts.folder / f"host{host}.log").read_text("utf-8")
                    self.values[f"PUBLIC_KEY_{host}"] = printed.split()[-1]

    def install(self, host: int) -> None:
        """Copy the recipe, and then shrink its job, model and data."""
        self.follow("Start the container", only=host)
        for name in ("jobs", "Qwen", "HuggingFaceH4"):
            shutil.copytree(self.hosts.folder / "small" / name, self.folder(host) / name, dirs_exist_ok=True)

    def _start(self, host: int, script: str) -> subprocess.Popen[bytes]:
        script = "\n".join([*self.exports, script]).replace("HOST_NUMBER", str(host))
        for name, value in self.values.items():
            script = script.replace(name, value)
        return self.hosts.start(host, PREAMBLE.format(host=host, root=ROOT) + script)


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    """A reader who has connected and installed both hosts."""
    if (reason := why_unavailable()) is not None:
        pytest.skip(reason)
    if not Path("/dev/net/tun").exists():
        pytest.skip("needs /dev/net/tun")
    with two_hosts(tmp_path, ["nft", "wg-quick", "wireguard-go", "ping"]) as hosts:
        hosts.filter_input(0, "udp dport 51820 accept")
        hosts.filter_input(1, "meta l4proto udp ct state established accept")
        copy_small_job("sft_8b_lora", tmp_path / "small")
        reader = Reader(hosts)
        reader.follow("Connect the hosts")
        reader.install(0)
        reader.install(1)
        yield reader


def test_page_leads_to_an_exported_model(reader: Reader) -> None:
    reader.follow("Check the hosts")
    reader.follow("Train")
    reader.follow("Export the model")
    folder = reader.folder(0)
    history = json.loads((folder / OUTPUT / "trainer_state.json").read_text("utf-8"))["log_history"]
    steps = [entry for entry in history if "loss" in entry]
    assert steps[-1]["loss"] < 0.9 * steps[0]["loss"]
    assert steps[-1]["decent/compression_ratio"] > 2
    base = load_file(folder / "Qwen/Qwen3-8B/model.safetensors")
    merged = load_file(folder / "model/model.safetensors")
    assert merged.keys() == base.keys()
    assert all(torch.equal(merged[name], base[name]) == ("_proj" not in name) for name in base)
    assert (folder / "model/tokenizer.json").exists()


@pytest.mark.parametrize("lost", [0, 1])
def test_replaced_host_resumes_from_the_survivor(reader: Reader, lost: int) -> None:
    reader.follow("Train")
    adapters = reader.folder(0) / OUTPUT / "adapter_model.safetensors"
    expected = adapters.read_bytes()

    # Leave the survivor only what it had before the last step.
    survivor = 1 - lost
    output = reader.folder(survivor) / OUTPUT
    for name in (adapters.name, "adapter_config.json", "trainer_state.json"):
        (output / name).unlink(missing_ok=True)
    shutil.rmtree(output / f"checkpoint-{STEPS}")
    reader.hosts.run(lost, "ip link del wg0")
    reader.hosts.kill(lost)
    shutil.rmtree(reader.folder(lost).parent)

    reader.follow("When a host is gone", only=survivor)
    reader.follow("Connect the hosts")
    reader.install(lost)
    reader.follow("Train")
    assert adapters.read_bytes() == expected
    repeated_steps = reader.hosts.logs().count("{'loss':") / 2 - STEPS  # Both hosts log each step.
    assert repeated_steps == STEPS - SAVED_STEP
