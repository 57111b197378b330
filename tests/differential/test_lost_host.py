"""Jobs whose hosts share no disk resume in any order of hosts, and with `recovery` even if a disk is lost."""

from __future__ import annotations

import json
import random
import re
import shutil
import subprocess
from collections import Counter
from contextlib import contextmanager
from importlib.metadata import version

import pytest
import torch

from tests.helpers.lost_host import Jobs, lose, swap

pytestmark = [
    pytest.mark.timeout(1800),
    pytest.mark.skipif(version("transformers").startswith("4."), reason="Its Trainer cannot shard on CPUs."),
]
long = pytest.mark.long
RECOVERY = {"recovery": True}
ENGINES = ["ddp", "zero3", "fsdp2"]
INEXACT = "cannot be resumed exactly"


@pytest.mark.parametrize(
    ("config", "engines", "hosts"),
    [
        pytest.param({}, ENGINES, (1, 1), id="default"),
        pytest.param({}, ["zero0", "zero2", "fsdp2full", "ddp!", "zero3!", "fsdp2!"], (2, 2), id="more", marks=long),
        pytest.param({"algorithm": "cpd-paper", "period": 2}, ["ddp", "zero2", "fsdp2"], (1, 1), id="cpd", marks=long),
        pytest.param({"algorithm": "blocks"}, ["ddp", "zero0"], (1, 1, 1), id="blocks", marks=long),
    ],
)
def test_hosts_resume_exactly_in_another_order(tmp_path, config, engines, hosts):
    jobs = Jobs(tmp_path, engines, config, hosts)
    run = jobs.resume({"swap": swap})
    for scenario in run.results:
        jobs.assert_exact(run, scenario)


@long
def test_local_steps_load_the_model_from_their_own_part(tmp_path):
    jobs = Jobs(tmp_path, ["ddp"], {"algorithm": "cpd-paper", "period": 2})
    jobs.assert_exact(jobs.resume({"same": lambda job: None}), "ddp-same")
    assert not list(tmp_path.glob("ddp-same/disk1/*/*.safetensors"))


@long
def test_every_rank_names_the_lost_shards(tmp_path):
    changes = {f"{name}{host}": lose(host) for name in ("lose", "always") for host in (0, 1)}
    for scenario, ranks in Jobs(tmp_path, ["zero3", "fsdp2"], {}).resume(changes).results.items():
        shard = f"zero_pp_rank_{scenario[-1]}_" if "zero" in scenario else f"__{scenario[-1]}_0.distcp"
        assert all(shard in own["error"] and "recovery" in own["error"] for own in ranks), (scenario, ranks)


@pytest.mark.parametrize(
    ("config", "exact", "inexact", "hosts"),
    [
        pytest.param({}, ["ddp"], ["zero3", "fsdp2"], (1, 1), id="default"),
        pytest.param(
            {}, ["ddp+", "zero0", "fsdp2full"], ["zero2++", "zero3+", "fsdp2+"], (2, 2), id="more", marks=long
        ),
        pytest.param({"shard_group_size": "host"}, ["zero3", "fsdp2"], [], (2, 2), id="replicas", marks=long),
        pytest.param(
            {"algorithm": "sparse", "tau": 0.5, "warmup_steps": 1}, [], ENGINES, (1, 1, 1), id="sparse", marks=long
        ),
        pytest.param({"algorithm": "blocks"}, [], ["ddp", "zero0"], (1, 1), id="blocks", marks=long),
        pytest.param({"algorithm": "cpd-paper", "period": 2}, [], ENGINES, (1, 1), id="cpd", marks=long),
        pytest.param({"algorithm": "pd", "period": 2}, [], ["ddp", "zero0"], (1, 1), id="pd", marks=long),
        pytest.param({"algorithm": "onebit"}, [], ["ddp", "zero2", "fsdp2"], (1, 1), id="onebit", marks=long),
    ],
)
def test_a_job_continues_from_one_disk(tmp_path, config, exact, inexact, hosts):
    jobs = Jobs(tmp_path, exact + inexact, RECOVERY | config, hosts)
    run = jobs.resume({"lose0": lose(0)})
    for engine in exact:
        jobs.assert_exact(run, f"{engine}-lose0")
    for engine in inexact:
        jobs.assert_continued(run, f"{engine}-lose0")
    if not config:
        assert run.output.count(INEXACT) == len(inexact)


@pytest.mark.parametrize(
    ("config", "exact", "inexact"),
    [
        pytest.param({}, ["ddp"], [], id="ddp"),
        pytest.param({}, ["zero0"], ["zero3", "fsdp2"], id="more", marks=long),
        pytest.param({"algorithm": "cpd-paper", "period": 2}, [], ["ddp", "zero2"], id="cpd", marks=long),
    ],
)
def test_the_ranks_of_one_node_may_have_their_own_disks(tmp_path, monkeypatch, config, exact, inexact):
    monkeypatch.setenv("DISK_PER_RANK", "1")
    jobs = Jobs(tmp_path, exact + inexact, RECOVERY | {"host_size": 1} | config, hosts=(2,))
    run = jobs.resume({"lose0": lose(0)})
    for engine in exact:
        jobs.assert_exact(run, f"{engine}-lose0")
    for engine in inexact:
        jobs.assert_continued(run, f"{engine}-lose0")


@long
@pytest.mark.parametrize("hosts", [(1, 1), (2,)], ids=["two-disks", "one-disk"])
def test_adapters_resume_with_their_frozen_weights_and_only_in_their_job(tmp_path, hosts):
    jobs = Jobs(tmp_path, ["ddp+", "zero2+", "zero3+", "fsdp2+", "fsdp2full+"], RECOVERY, hosts)
    run = jobs.resume(dict.fromkeys(["same", "changed_rate", "changed_base"], lambda job: None))
    for engine, whole in jobs.whole.items():
        assert run.results[f"{engine}-same"][0]["losses"] == {step: whole[0]["losses"][step] for step in (5, 6)}, engine
        assert all("learning_rate" in own["error"] for own in run.results[f"{engine}-changed_rate"])
        assert all("the base model's weights" in own["error"] for own in run.results[f"{engine}-changed_base"])


@long
def test_the_checkpoints_serve_other_jobs(tmp_path):
    from transformers import LlamaForCausalLM

    def merge_disks(job):
        shutil.copytree(job / "disk0", job / "disk1", dirs_exist_ok=True)
        shutil.copytree(job / "disk1", job / "disk0", dirs_exist_ok=True)

    jobs = Jobs(tmp_path, ENGINES, RECOVERY)
    for engine in ("zero3", "fsdp2"):
        model = LlamaForCausalLM.from_pretrained(tmp_path / engine / "disk1/checkpoint-4/recovery/model")
        assert model.dtype == torch.bfloat16
        weights = torch.nn.utils.parameters_to_vector(model.parameters())
        assert torch.equal(weights.bfloat16(), jobs.whole[engine][0]["saved"][4].bfloat16())
    run = jobs.resume({"swap": swap})
    for scenario in run.results:
        jobs.assert_exact(run, scenario)
    for name, config, hosts, change in [("plain", None, (1, 1), merge_disks), ("alone", RECOVERY, (1,), swap)]:
        jobs.config = config
        jobs.hosts = hosts
        run = jobs.resume({name: change})
        for scenario in run.results:
            jobs.assert_continued(run, scenario)


@long
@pytest.mark.parametrize("config", [RECOVERY, {}], ids=["recovery", "default"])
def test_the_best_model_may_be_older_than_the_change_of_hosts(tmp_path, monkeypatch, config):
    options = {"load_best_model_at_end": True, "greater_is_better": True, "eval_strategy": "steps", "eval_steps": 2}
    monkeypatch.setenv("OPTIONS", json.dumps(options))
    jobs = Jobs(tmp_path, ENGINES, config)
    results = jobs.resume({"changed": lose(1) if config else swap}).results
    if config:  # The new host has received the best checkpoint too, and now is the only survivor.
        for scenario in results:
            lose(0)(tmp_path / scenario)
            shutil.rmtree(tmp_path / scenario / "disk1/checkpoint-6")
        results |= {f"{name}-again": ranks for name, ranks in jobs.run("resume", sorted(results)).results.items()}
    for scenario, ranks in results.items():
        best = jobs.whole[scenario.split("-")[0]][0]["saved"][2]
        assert all(torch.equal(own["weights"].bfloat16(), best.bfloat16()) for own in ranks), scenario


def flip_a_bit(job, pattern):
    files = list(job.glob(pattern))
    assert files
    for file in files:
        data = bytearray(file.read_bytes())
        data[len(data) // 2] ^= 1
        file.write_bytes(data)


@long
def test_damage_and_other_runs_are_detected(tmp_path):
    other = Jobs(tmp_path / "other", ["zero3"], RECOVERY).folder / "zero3/disk1"

    def after_loss(change):
        return lambda job: (lose(1)(job), change(job))

    jobs = Jobs(tmp_path, ["zero3"], RECOVERY)
    changes = {
        "readonly": lambda job: None,
        "typo": lambda job: None,
        "small": lambda job: flip_a_bit(job, "disk0/checkpoint-4/scheduler.pt"),
        "manifest": lambda job: (job / "disk0/checkpoint-4/decent_recovery.json").write_text("{"),
        "shard": lambda job: flip_a_bit(job, "disk1/checkpoint-4/global_step4/*optim_states.pt"),
        "copy": after_loss(lambda job: flip_a_bit(job, "disk0/checkpoint-4/recovery/model/*.safetensors")),
        "all": after_loss(lambda job: flip_a_bit(job, "disk0/*/recovery/model/*.safetensors")),
        "foreign": after_loss(lambda job: shutil.copytree(other, job / "disk1")),
    }
    run = jobs.resume(changes)
    jobs.assert_exact(run, "zero3-readonly")
    assert all("got checkpoint-40" in own["error"] for own in run.results["zero3-typo"])
    jobs.assert_exact(run, "zero3-small")
    jobs.assert_exact(run, "zero3-manifest")
    jobs.assert_continued(run, "zero3-shard")
    jobs.assert_continued(run, "zero3-copy", step=2)
    assert all("undamaged recovery/model/weights" in own["error"] for own in run.results["zero3-all"])
    assert all("another run" in own["error"] for own in run.results["zero3-foreign"])
    subprocess.run(["diff", "-r", other, tmp_path / "zero3-foreign/disk1"], check=True)

    jobs.config = {}
    run = jobs.resume(
        {"mixed": after_loss(lambda job: shutil.copytree(other / "checkpoint-4", job / "disk1/checkpoint-4"))}
    )
    assert all("one save" in own["error"] for own in run.results["zero3-mixed"])


@long
def test_replicas_never_load_different_saves_of_one_step(tmp_path):
    other = Jobs(tmp_path / "other", ["ddp", "ddp!"], {}).folder

    def leave_earlier_save(job):  # as on a host that was rank 0 in an earlier launch
        source = other / job.name.split("-")[0] / "disk0/checkpoint-4"
        shutil.copytree(source, job / "disk1/checkpoint-4", dirs_exist_ok=True)

    for ranks in Jobs(tmp_path, ["ddp", "ddp!"], {}).resume({"mixed": leave_earlier_save}).results.values():
        assert all("one save" in own["error"] for own in ranks)


@contextmanager
def small_disk(folder, nbytes):
    folder.mkdir(parents=True)
    if subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={nbytes}", "tmpfs", folder], check=False).returncode:
        pytest.skip("Mounting a small disk needs root.")
    try:
        yield
    finally:
        subprocess.run(["umount", folder], check=True)


@long
@pytest.mark.parametrize("engine", ENGINES)
def test_a_full_disk_loses_no_checkpoint(tmp_path, monkeypatch, engine):
    monkeypatch.setenv("OPTIONS", '{"save_total_limit": 1}')
    jobs = Jobs(tmp_path, [engine], RECOVERY)
    size = sum(-file.stat().st_size // 4096 * -4096 for file in tmp_path.glob(f"{engine}/disk1/**/*") if file.is_file())
    for share in (1.05, 1.4, 1.95):  # The second save fails early, in the optimizer's files, and near its end.
        job = tmp_path / f"{engine}-{share}"
        with small_disk(job / "disk1", int(share * size)):
            run = jobs.run("train", [job.name])
            assert "a disk is full" in run.output
            assert [folder.name for folder in job.glob("disk*/[!.]*")] == ["checkpoint-2"] * 2
            for own in run.results[job.name]:  # The periodic save is skipped, and the last one raises.
                assert "No space left" in own["error"]
                assert own["saved"].keys() == {2}
                assert own["losses"] == jobs.whole[engine][0]["losses"]
    with small_disk(tmp_path / engine / "new", 16384):  # A new host has no room for the checkpoint.
        lose(1)(tmp_path / engine)
        (tmp_path / engine / "disk1").symlink_to("new")
        assert all("No space left" in own["error"] for own in jobs.run("resume", [engine]).results[engine])


@long
@pytest.mark.parametrize("engine", ["zero3", "fsdp2"])
def test_training_does_not_stall_after_an_inexact_resume(tmp_path, monkeypatch, engine):
    """At this rate, hardly any master weight would leave the middle of its rounding interval."""
    monkeypatch.setenv("OPTIONS", '{"learning_rate": 1e-6, "lr_scheduler_type": "constant"}')
    (own, _) = Jobs(tmp_path, [engine], RECOVERY).resume({"lose1": lose(1)}).results[f"{engine}-lose1"]
    large = own["initial"].abs() > 2**-8  # Their interval is at least 3e-5 wide, and two steps move them by 2e-6.
    assert (own["weights"].bfloat16() != own["initial"].bfloat16())[large].float().mean() > 0.005


@long
@pytest.mark.parametrize("engine", ENGINES)
def test_hosts_are_killed_at_random_moments(tmp_path, monkeypatch, engine):
    """Ten kills per engine, each just before some operation on a file. Only one checkpoint is kept."""
    monkeypatch.setenv("OPTIONS", '{"save_total_limit": 1, "max_steps": 40}')
    generator = random.Random(engine)
    jobs = Jobs(tmp_path, [f"{engine}-whole"], RECOVERY)
    job = tmp_path / engine
    saved = 0  # the newest step that a rank has reported as saved
    empty = None  # a disk that has been wiped, and not been filled since
    moments = Counter()
    for kill in range(10):
        with monkeypatch.context() as patch:
            is_early = kill % 3 == 1
            victim = empty if is_early and empty is not None else generator.randrange(2)
            patch.setenv(f"KILL_RANK_{victim}", str(generator.randrange(*((25, 50) if is_early else (50, 250)))))
            with pytest.raises(pytest.fail.Exception, match=r"ended with \[[^]]*-9"):
                jobs.run("resume", [engine])
        log = "".join(file.read_text() for file in job.glob("*.log"))
        began = {int(step) for step in re.findall(r"began (\d+)", log)}
        assert began in (set(), {saved}, {saved + 2})  # The kill may have come just before the report.
        saved = max([saved, *map(int, re.findall(r"\d+", log))])
        moments["saving" if began else "recovering"] += 1
        empty = None if began else empty
        for file in job.glob("*.log"):
            file.unlink()
        if kill % 3 == 0:
            empty = generator.randrange(2) if empty is None else empty
            lose(empty)(job)
        elif empty is None and generator.random() < 0.5:
            swap(job)
    assert saved > 0 and min(moments["saving"], moments["recovering"]) >= 2, moments
    whole = jobs.whole[f"{engine}-whole"][0]
    for own in jobs.run("resume", [engine]).results[engine]:
        assert own["first_step"] in (saved, saved + 2)
        assert own["losses"][40] == pytest.approx(whole["losses"][40], rel=0 if engine == "ddp" else 0.05)
