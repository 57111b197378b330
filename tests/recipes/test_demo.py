"""The demo in its quick form, and the arithmetic of its table."""

from __future__ import annotations

import io
import json
import signal
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import torch
from rich.console import Console

from benchmarks import demo_baseline, jsonl
from benchmarks.time_to_quality.protocol import best_trial, untried
from decent_opt.recipes import demo
from decent_opt.recipes.causal_lm import Settings, make_optimizer
from decent_opt.recipes.demo import ROWS, Outcome, main, tabulate
from decent_opt.recipes.support import demo_sharded


def outcome(name: str, **values: object) -> Outcome:
    plain = {
        **{"group": "SGDM", "name": name, "settings": Settings(steps=240), "workers": 4, "parameters": 10},
        **{"loss": 5.0, "curve": [(0, 6.0, 0)], "bytes_sent": 0, "bytes_after_warmup": 0, "rounds": 0},
        **{"distance": 0.0, "seconds": 1.0},
    }
    return Outcome(**{**plain, **values})  # type: ignore[arg-type]


def test_the_ratio_counts_the_steps_after_the_warmup() -> None:
    baseline = outcome("DDP", bytes_sent=2400)
    gossip = outcome(
        "PD", settings=Settings(steps=240, warmup_steps=48), bytes_sent=800, bytes_after_warmup=320, loss=5.1
    )
    assert gossip.allreduce_ratio(baseline) == pytest.approx(10 * 192 / 320)
    assert outcome("alone").allreduce_ratio(baseline) == 0.0
    text = io.StringIO()
    Console(file=text, width=140).print(tabulate([baseline, gossip, outcome("alone")]))
    (line,) = [line for line in text.getvalue().splitlines() if " PD " in line]
    assert "5.100" in line
    assert "+2.0%" in line


def test_the_computed_step_time_adds_the_transfer() -> None:
    row = outcome("DDP", bytes_sent=240 * 2_500_000, step_seconds=0.05)
    assert row.step_seconds_at(100) == pytest.approx(0.05 + 0.2)
    text = io.StringIO()
    Console(file=text, width=100).print(tabulate([row, outcome("alone", workers=1, step_seconds=0.084)], mbit=1000))
    assert all(cell in text.getvalue() for cell in ("step at 1000 Mbit/s", "(computed)", "50 ms", "70 ms", "1.20x"))


def test_all_rows_share_the_optimizer_the_schedule_and_the_tokens_per_step() -> None:
    plain = ROWS[0].settings
    assert plain.method == "ddp"
    for row in ROWS:
        hosts = 1 if row.alone else demo.HOSTS
        assert hosts * row.settings.batch == demo.HOSTS * plain.batch
        assert replace(row.settings, method="ddp", batch=plain.batch, shards=0, period=None) == plain
        if row.alone:
            assert row.settings.shards == 1  # It sees all the data.


def test_the_rows_train_with_the_best_tuned_values() -> None:
    trials = jsonl.read(demo_baseline.RESULTS)
    assert not untried(demo.ADAMW.lr, trials)
    best = best_trial(trials)
    (group,) = make_optimizer(demo.ADAMW, torch.nn.Linear(2, 2)).param_groups
    assert (group["lr"], group["betas"][0]) == (best["lr"], best["beta1"])


def launch_that_reports(*summaries: tuple[int, int]) -> mock.Mock:
    """Return a stand-in for a launch whose metrics have summaries with these sent and plain bytes."""

    def launch(_: object, folder: Path) -> tuple[dict[str, object], str]:
        events = [{"event": "summary", "sent_bytes": sent, "plain_bytes": plain} for sent, plain in summaries]
        (folder / "metrics.jsonl").write_text("\n".join(map(json.dumps, [*events, {"event": "record"}])), "utf-8")
        return {"loss": 7.0, "counted_bytes": None, "step_seconds": 0.1}, ""  # as on macOS

    return mock.Mock(side_effect=launch)


@pytest.mark.parametrize("model", ["small", pytest.param("as it is", marks=pytest.mark.long)])
def test_the_quick_demo_writes_everything(
    model: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    if model == "small":  # with a smaller model, and without new interpreters
        toy = {"layers": 1, "width": 64, "heads": 2, "context": 16, "batch": 2}
        monkeypatch.setattr(demo, "ROWS", [replace(row, settings=replace(row.settings, **toy)) for row in ROWS])
        monkeypatch.setattr(demo_sharded, "_launch", launch_that_reports((900_000, 12_600_000)))
    main(["--quick", "--out", str(tmp_path)])
    printed, errors = capfd.readouterr()
    assert "decent-opt:" not in printed + errors
    assert len(printed.splitlines()) <= 40
    assert "\r" not in printed + errors
    assert max(map(len, printed.replace(str(tmp_path), "runs").splitlines())) <= 100
    assert "An unchanged FSDP2 script" in printed.partition("\n")[0]
    for row in ROWS:
        assert row.name in printed
    assert (tmp_path / "demo.png").read_bytes().startswith(b"\x89PNG")
    plain, compressed = json.loads((tmp_path / "demo.json").read_text("utf-8"))["sharded"]
    assert compressed["loss"] == pytest.approx(plain["loss"], rel=0.002)
    assert plain["ring_bytes"] > 8 * compressed["ring_bytes"]  # The first of only four steps sends all weights.
    if plain["counted_bytes"] is not None:
        assert plain["ring_bytes"] <= plain["counted_bytes"] < 1.5 * plain["ring_bytes"]
        assert compressed["counted_bytes"] == pytest.approx(compressed["ring_bytes"], rel=0.1)  # gloo adds headers.
    numbers = json.loads((tmp_path / "demo.json").read_text("utf-8"))["rows"]
    assert [(n["group"], n["name"]) for n in numbers] == [(row.group, row.name) for row in ROWS]
    ddp, alone, allreduce, sparse, cpd = numbers
    assert (alone["workers"], alone["bytes_sent"]) == (1, 0)
    assert ddp["parameters"] > (400_000 if model == "as it is" else 180_000)
    assert ddp["bytes_sent"] == 16 * 4 * ddp["parameters"]  # On two workers, a ring sends the model once per step.
    # Scales and headers add to the 4 bits per parameter.
    assert 32 / 5 < allreduce["allreduce_ratio"] < 32 / 4
    assert cpd["bytes_sent"] < sparse["bytes_sent"] < 0.6 * allreduce["bytes_sent"]
    assert [row["rounds"] for row in (allreduce, sparse, cpd)] == [0, 0, 16]
    assert allreduce["loss"] == pytest.approx(ddp["loss"], rel=0.01)


def test_bytes_come_from_the_last_summary(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(demo_sharded, "_launch", launch_that_reports((10**6, 10**8), (2 * 10**6, 10**9)))
    monkeypatch.setattr(demo_sharded, "_write_data", mock.Mock())
    assert [run.ring_bytes for run in demo_sharded.compare(mock.Mock(), 50)] == [10**9, 2 * 10**6]


def test_an_interrupted_demo_lets_torchrun_stop_its_ranks(tmp_path: Path) -> None:
    # This stand-in for torchrun interrupts the test, and records the request to stop.
    script = f"trap 'kill $!; touch {tmp_path}/stopped' TERM; sleep 20 & sleep 0.5; kill -USR1 $PPID; wait"
    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            demo_sharded._launch(["sh", "-c", script], tmp_path)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert (tmp_path / "stopped").exists()
