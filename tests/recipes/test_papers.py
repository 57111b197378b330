"""`decent-opt reproduce` caches its runs, and writes their tables and plots."""

from __future__ import annotations

import csv
import json
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from decent_opt.cli import app, reproduce
from decent_opt.errors import ConfigError
from decent_opt.recipes.papers import block_methods, ninety_nine, pd_sgdm, ring, study
from decent_opt.recipes.papers.study import Run
from tests.helpers.combinations import quick

runner = CliRunner(env={"COLUMNS": "140", "NO_COLOR": "1", "TERM": "dumb"})


def invented(run: Run) -> dict[str, Any]:
    """Results that a run could have."""
    case = run.arguments
    if run.measure is ring.train:
        sent = {"all-reduce": 64.0, "one worker alone": 0.0}.get(case["method"], 1.0)
        accuracy = {"all-reduce": 0.86, "one worker alone": 0.82}.get(case["method"], 0.855) + 0.001 * case["seed"]
        curve = [
            {"step": step, "loss": 1 / step, "accuracy": accuracy * step / 4, "MB sent": sent * step / 4}
            for step in (1, 2, 3, 4)
        ]
        return {**curve[-1], "curve": curve}
    if run.measure is block_methods.steps_to_optimum:
        return {"steps": 1000 // case["kept"] + 100, "numbers sent": 1000 + 100 * case["kept"]}
    return {"left": 1.0 / case.get("workers", 1)}


def fill(path: Path, runs: list[Run]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps([run.name, invented(run)]) + "\n" for run in runs), "utf-8")


def test_runs_are_cached(tmp_path: Path) -> None:
    case = {"method": "IBCD", "data": block_methods.PLANTED, "workers": 2, "masks": "independent", "seed": 0}
    runs = [Run(block_methods.steps_to_optimum, {**case, "kept": kept}) for kept in (128, 64)]
    path = tmp_path / "new" / "runs.jsonl"
    fill(path, runs[:1])
    rows = study.complete(runs, path, "test")
    assert rows[0]["steps"] == 107, "an earlier result"
    assert rows[1] == {**runs[1].name, **block_methods.steps_to_optimum(**runs[1].arguments)}
    kept = path.read_bytes()
    assert len(kept.splitlines()) == 2
    assert study.complete(runs, path, "test") == rows
    assert path.read_bytes() == kept


def test_unrelated_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "runs.jsonl").write_text('{"loss": 1}\n')
    with pytest.raises(ConfigError, match=r"Line 1 of .*runs\.jsonl is not a result of this command"):
        study.complete([], tmp_path / "runs.jsonl", "test")


@pytest.mark.parametrize("net", [ring.CONVOLUTIONAL, ring.RESIDUAL])
@pytest.mark.long
def test_every_method_trains_and_sends_reported_bytes(net: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ring, "load_images", lambda: digits)
    monkeypatch.setattr(ring, "FASHION", Path("nowhere"))
    digits = load_digits()
    ring.images.cache_clear()
    assert ring.data_name() == "digits of scikit-learn"
    found = {method: ring.train(method, net, "digits", seed=0, steps=16) for method in ring.METHODS}
    ring.images.cache_clear()
    model = ring.make(net, digits[0].inputs.shape[1:], 10)
    size = 4 * sum(parameter.numel() for parameter in model.parameters()) / 1e6
    # An all-reduce cuts what it averages into equal parts, so the last one is filled up.
    assert found["all-reduce"]["MB sent"] == pytest.approx(16 * 2 * 7 / 8 * size, rel=0.01)
    assert found["one worker alone"]["MB sent"] == 0
    for p in ring.PERIODS:  # to two neighbours; headers and scales are a few per cent of so small a net
        assert found[f"PD-SGDM, p={p}"]["MB sent"] == pytest.approx(16 / p * 2 * size, rel=0.05)
        assert found[f"CPD-SGDM fresh, p={p}"]["MB sent"] < 16 / p * 2 * size / 10
    assert found["local SGD, p=16"]["MB sent"] == pytest.approx(2 * 7 / 8 * size, rel=0.01)
    for result in found.values():
        assert [point["step"] for point in result["curve"]] == list(range(1, 17))
        assert result["loss"] < result["curve"][0]["loss"]


def load_digits() -> Any:
    from decent_opt.recipes.support import labelled

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(labelled, "FASHION", Path("nowhere"))
        return labelled.load_images()


@pytest.mark.parametrize(("name", "claims"), [("pd-sgdm", pd_sgdm), ("99-percent", ninety_nine)])
@pytest.mark.parametrize("full", quick([False], [False, True]))
def test_a_command_writes_table_csv_and_pictures(name: str, claims: Any, full: bool, tmp_path: Path) -> None:
    fill(tmp_path / f"{name}.jsonl", claims.runs(full))
    result = runner.invoke(app, ["reproduce", name, "--out", str(tmp_path), *["--full"] * full])
    assert result.exit_code == 0, result.output
    written = {path.name for path in tmp_path.iterdir()}
    pictures = {f"{name}.png"} | ({"pd-sgdm-residual.png"} if full and claims is pd_sgdm else set())
    assert written == {f"{name}.jsonl", f"{name}.csv", *pictures}
    assert all(str(tmp_path / file) in result.output.replace("\n", "") for file in written - {f"{name}.jsonl"})
    assert all((tmp_path / file).read_bytes().startswith(b"\x89PNG") for file in pictures)
    with (tmp_path / f"{name}.csv").open(encoding="utf-8", newline="") as file:
        lines = list(csv.DictReader(file))
    if claims is pd_sgdm:
        assert [line["step"] for line in lines[:4]] == ["1", "2", "3", "4"]
        assert "-0.5" in result.output, "half a point below the all-reduce"
        assert " 64 " in result.output, "times fewer bytes"
    else:
        assert len(lines) == len(claims.runs(full))


def test_missing_package_names_its_extra(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(reproduce, "find_spec", lambda package: None if package == "matplotlib" else object())
    result = runner.invoke(app, ["reproduce", "pd-sgdm", "--out", str(tmp_path)])
    assert result.exit_code == 1
    assert "needs matplotlib; run `pip install 'decent-opt[recipes]'`" in result.output


def test_invalid_folder_raises_before_any_run(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    result = runner.invoke(app, ["reproduce", "99-percent", "--out", str(tmp_path / "file")])
    assert result.exit_code == 2
    assert "--out must be a writable folder" in result.output
