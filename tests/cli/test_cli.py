"""The command line's output and exit codes."""

from __future__ import annotations

import pytest
from typer.models import OptionInfo
from typer.testing import CliRunner
from typer.utils import get_params_from_function

import decent_opt
from decent_opt._version import __version__
from decent_opt.cli import app, topology
from decent_opt.cli.doctor import host_checks, import_checks
from decent_opt.cli.tables import in_bytes
from decent_opt.config.method import TITLES
from decent_opt.topology.factory import NAMES

runner = CliRunner(env={"COLUMNS": "120", "NO_COLOR": "1", "TERM": "dumb"})


@pytest.fixture(autouse=True)
def skip_imports(monkeypatch: pytest.MonkeyPatch) -> None:
    """They take seconds. tests/packaging/test_extras.py runs them."""
    monkeypatch.setattr(import_checks, "import_errors", lambda groups: [""] * len(groups))


def test_version() -> None:
    result = runner.invoke(app, ["--version"])
    assert result.exit_code == 0
    assert result.output.strip() == f"decent-opt {__version__}"
    assert decent_opt.__version__ == __version__


def test_no_command_prints_help() -> None:
    result = runner.invoke(app, [])
    assert result.exit_code == 0
    assert "Usage" in result.output
    assert "doctor" in result.output


@pytest.mark.parametrize("command", ["", "run", "plan", "doctor", "config check"])
def test_help_shows_no_value_after_a_switch(command: str) -> None:
    output = runner.invoke(app, [*command.split(), "--help"]).output
    assert "--help" in output and "bool" not in output.lower()


def test_no_option_leaves_its_name_to_a_metavar() -> None:
    """Typer 0.27 would call the option `config` with the metavar CONFIG `--CONFIG`."""
    commands = [
        info
        for group in (app, *(one.typer_instance for one in app.registered_groups))
        for info in group.registered_commands
    ]
    options = [one for info in commands for one in get_params_from_function(info.callback).values()]
    alike = [one for one in options if (getattr(one.default, "metavar", None) or "").lower() == one.name]
    assert all(one.default.param_decls for one in alike if isinstance(one.default, OptionInfo))
    assert alike


def test_help_describes_each_method_on_a_line() -> None:
    lines = [line.split() for line in runner.invoke(app, ["run", "--help"]).output.splitlines()]
    assert {*TITLES, "lossless", "off"} <= {words[0] for words in lines if len(words) > 3}


def test_an_unknown_command_is_an_error() -> None:
    assert runner.invoke(app, ["docter"]).exit_code == 2


def test_doctor_reports_what_is_installed_and_that_averaging_works() -> None:
    result = runner.invoke(app, ["doctor"])
    assert result.exit_code == 0, result.output
    for finding in host_checks.packages():
        assert finding.name in result.output
        assert finding.value in result.output
    for word in ("gloo", "nccl", "mpi", "deepspeed", "horovod", "accelerate", "transformers", "C kernels"):
        assert word in result.output
    assert {"megatron-core", "trl", "peft"} <= set(result.output.split())
    assert "averaged 0 and 1 to 0.5" in result.output
    assert "--patches lists them" in result.output and "patches:" not in result.output


@pytest.mark.parametrize("found", ["0.18.4", "0.19.8", None])
def test_doctor_warns_of_deepspeed_0_18(found: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    real = host_checks.installed_version
    monkeypatch.setattr(host_checks, "installed_version", lambda name: found if name == "deepspeed" else real(name))
    result = runner.invoke(app, ["doctor"])
    assert result.exit_code == 0
    assert ("Warning: DeepSpeed" in result.output) == (found == "0.18.4")


def test_doctor_averages_between_two_processes_over_gloo() -> None:
    result = runner.invoke(app, ["doctor", "--gloo"])
    assert result.exit_code == 0, result.output
    assert result.output.count("averaged 0 and 1 to 0.5") == 2


@pytest.mark.parametrize(
    ("found", "sentence"),
    [(None, "networkx is not installed"), ("1.9.2", "networkx must be version 2.5 or newer, got 1.9.2")],
)
def test_doctor_fails_cleanly_when_package_is_missing_or_old(
    monkeypatch: pytest.MonkeyPatch, found: str | None, sentence: str
) -> None:
    real = host_checks.installed_version
    monkeypatch.setattr(host_checks, "REQUIRED", {"torch": (2, 11), "networkx": (2, 5)})
    monkeypatch.setattr(host_checks, "installed_version", lambda name: found if name == "networkx" else real(name))
    result = runner.invoke(app, ["doctor"])
    assert result.exit_code == 1
    assert f"decent-opt: {sentence}" in result.stderr


def test_doctor_fails_cleanly_without_torch_distributed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_checks.dist, "is_available", lambda: False)
    result = runner.invoke(app, ["doctor"])
    assert result.exit_code == 1
    assert "no torch.distributed" in result.stderr


def test_doctor_fails_cleanly_when_averaging_gives_something_else(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(host_checks, "average_of_ranks", float)  # every worker answers with its own rank
    result = runner.invoke(app, ["doctor"])
    assert result.exit_code == 1
    assert "gave [0.0, 1.0], expected [0.5, 0.5]" in result.stderr


def test_doctor_continues_after_failed_live_check(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(rank: int) -> float:
        raise OSError(f"no network on rank {rank}")

    monkeypatch.setattr(host_checks, "average_of_ranks", broken)
    result = runner.invoke(app, ["doctor"])
    assert result.exit_code == 1
    assert "averaging over loopback between 2 workers failed: OSError: no network on rank" in result.stderr
    assert "integrations" in result.output


def shown(*arguments: str) -> str:
    result = runner.invoke(app, ["topology", "show", *arguments])
    assert result.exit_code == 0, result.output
    return " ".join(result.output.split())


def test_topology_list_shows_every_name_with_its_options() -> None:
    result = runner.invoke(app, ["topology", "list"])
    assert result.exit_code == 0
    for name in NAMES:
        assert f"│ {name} " in result.output
    for option in ("k: an integer >= 1 [1]", "group: an integer >= 1 [required]", "rows x columns"):
        assert option in result.output


def test_topology_show_prints_the_numbers_the_matrix_and_a_drawing() -> None:
    text = shown("ring", "--size", "8", "--bytes", "1.2GB")
    for fact in ("worker and round) │ 2 │", "per round │ 0.19526 │", "│ 1.333 │", "disagreement 100x │ 22 │"):
        assert fact in text
    assert "bytes sent per worker and round │ 2.4 GB │" in text
    assert "comparison │ 2.1 GB │" in text
    assert "W (rows are receivers) 0 1 2 3 4 5 6 7 0 .333 .333 . . . . . .333" in text
    assert text.endswith("5 . . 3 . . . . . . . . . 4 .")  # the lower end of the ring, in dots


def test_topology_show_lists_peers_per_round() -> None:
    text = shown("one-peer-exponential", "-n", "3", "--round", "3")
    assert "schedule length │ 2 rounds │" in text
    assert "W of round 1 (rows are receivers) 0 1 2 0 .500 .500 . 1 . .500 .500 2 .500 . .500" in text
    assert "round 0: 0>1 1>2 2>0 round 1: 0>2 1>0 2>1" in text
    assert "round 0: 0-1 2-3 round 1: 0-2 1-3" in shown("one-peer-hypercube", "-n", "4")


def test_topology_show_gives_the_range_of_bytes_where_workers_differ() -> None:
    assert "│ 100 MB to 400 MB, mean 160 MB │" in shown("star", "-n", "5", "--bytes", "100000000")
    assert "round) │ 0 │" in shown("ring", "-n", "1")


@pytest.mark.parametrize("size", ["6", "100"])
def test_topology_show_draws_only_small_graphs(size: str) -> None:
    text = shown("base:k=2", "--size", size)
    assert ("W of round 0" in text) == (size == "6")
    assert ("shown for up to 16 workers" in text) == (size == "100")


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (["rnig", "-n", "4"], "topology must be a known name, got 'rnig'; use one of ring, complete"),
        (
            ["torus", "-n", "7"],
            "topology torus must have at least 2 rows and 2 columns, got a prime number of workers (7)",
        ),
        (["ring", "-n", "4", "--bytes", "many"], "--bytes must be a positive number, optionally with kB, MB, GB or TB"),
        (["ring", "-n", "4", "--bytes", "0"], "--bytes must be a positive number"),
    ],
)
def test_topology_show_invalid_input_is_reported(arguments: list[str], sentence: str) -> None:
    result = runner.invoke(app, ["topology", "show", *arguments])
    assert result.exit_code == 2
    assert f"decent-opt: {sentence}" in result.stderr


@pytest.mark.parametrize(
    ("text", "count"),
    [("500", 500), ("500B", 500), ("1.5 kB", 1500), ("4.1MB", 4_100_000), ("7GB", 7 * 10**9), ("2T", 2 * 10**12)],
)
def test_bytes_may_have_a_unit(text: str, count: int) -> None:
    assert topology._bytes(text) == count


@pytest.mark.parametrize(
    ("count", "text"), [(0, "0 B"), (999, "999 B"), (12345, "12.3 kB"), (999_999, "1 MB"), (3.2e15, "3200 TB")]
)
def test_bytes_are_printed_in_a_unit_that_fits(count: float, text: str) -> None:
    assert in_bytes(count) == text


@pytest.mark.parametrize(
    ("text", "release"),
    [("2.13.0+cpu", (2, 13)), ("2.11", (2, 11)), ("2.12.0a0+git1", (2, 12)), ("3.0rc1", (3, 0)), ("2", (2,))],
)
def test_release_numbers(text: str, release: tuple[int, ...]) -> None:
    assert host_checks.release_of(text) == release


def test_compressors_are_listed_with_their_laws_and_speeds() -> None:
    result = runner.invoke(app, ["compressors", "sign:chunk=2048", "int8", "--elements", "8192"])
    assert result.exit_code == 0
    assert "sign:chunk=2048" in result.output and "0.637" in result.output
    assert "omega 0.0159" in result.output
    assert "random-blocks" in runner.invoke(app, ["compressors", "--elements", "2048"]).output


def test_unknown_compressor_error_lists_choices() -> None:
    result = runner.invoke(app, ["compressors", "sing"])
    assert result.exit_code == 2
    assert "compressor must be one of argmax, identity, " in result.output and "did you mean 'sign'?" in result.output
