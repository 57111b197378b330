"""The run's report: its numbers and advice on a simulated clock, and its lines from real ranks."""

from __future__ import annotations

import io
import json
import os
import pickle
import re
import sys
from collections.abc import Iterator
from contextlib import redirect_stderr
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import nn

from benchmarks.cluster import Cluster, wait_for, why_not
from decent_opt import DecentConfig, Decentralized
from decent_opt.integrations._internal.hugging_face.round_metrics import RoundMetrics
from decent_opt.integrations.ddp import decentralize
from decent_opt.integrations.ddp_quantized import QuantizedState, quantized_hook
from decent_opt.local_steps.averages.averaging import averaged_moments
from decent_opt.monitoring import announcements, optimizer_steps, report
from decent_opt.monitoring.advice import advice_for_run
from decent_opt.monitoring.costs import Costs
from decent_opt.monitoring.description import Method, Network
from decent_opt.monitoring.engine_info import DDP
from decent_opt.monitoring.pace import HostTime
from decent_opt.monitoring.report import RunReport
from decent_opt.monitoring.usage import Usage
from decent_opt.testing import RankPool, run_ranks
from tests.helpers.reports import fresh_reports, messages
from tests.monitoring.simulated import ALLREDUCE, NETWORK, ONEBIT, Simulated, lines


@pytest.fixture(autouse=True)
def new_process() -> Iterator[None]:
    with fresh_reports():
        yield


@pytest.mark.parametrize(
    ("algorithm", "workers", "ending"),
    [
        ("pd", 4, ", sent to each neighbor"),
        ("cpd", 4, ", sent to each neighbor"),
        ("onebit", 4, ", sent to each neighbor"),
        ("blocks", 4, ", sent to each other worker"),
        ("allreduce", 4, ""),
        ("pd", 2, ""),
    ],
)
def test_the_announcement_says_if_a_message_goes_to_several_workers(
    capsys: pytest.CaptureFixture[str], algorithm: str, workers: int, ending: str
) -> None:
    Simulated(Method(algorithm, 4), replace(NETWORK, workers=workers)).train(2, compute=0.3, wait=0.1)
    assert lines(capsys)[0].endswith(f"about 4 bits per parameter and step{ending}")


def test_a_run_reports_at_its_start_after_50_steps_and_at_its_end(capsys: pytest.CaptureFixture[str]) -> None:
    run = Simulated()
    run.train(5, compute=9.0, wait=3.0)  # the first steps are not timed
    run.train(95, compute=0.3, wait=0.1)
    run.report.finish()
    run.report.finish()
    assert run.report.metrics() == pytest.approx({"decent/wait_share": 0.25})
    start, early, report_text, end = lines(capsys)
    assert start == ("quantized all-reduce\n  2 workers on 2 hosts; about 4 bits per parameter and step")
    assert early.startswith(
        "50 steps so far: sent 50 MB where plain DDP sends 400 MB, per rank\n"
        "  only decent-opt's own messages are counted\n"
        "  400 ms per step; waited for the network 25% of the time\n"
        "  messages moved at 80 Mbit/s per rank, including their latency\n"
        "  this host alone would need about 600 ms per step, calculated from its compute time\n"
    )
    assert report_text.startswith("advice: every host waits at least 25% of the time; use more gradient accumulation")
    assert end.startswith("100 steps in total: sent 100 MB where plain DDP sends 800 MB, per rank\n")


def test_the_blocking_steps_of_a_warmup_give_no_advice(capsys: pytest.CaptureFixture[str]) -> None:
    run = Simulated(ONEBIT)
    run.train(64, compute=0.1, wait=0.1, is_steady=False)
    run.train(100, compute=0.1, wait=0.0, overlapped=0.1)
    _, early = lines(capsys)
    assert "these first steps block; later ones overlap communication with compute" in early


def test_advice_follows_the_blocking_steps_if_overlap_is_not_enough(capsys: pytest.CaptureFixture[str]) -> None:
    run = Simulated(ONEBIT)
    run.train(64, compute=0.1, wait=0.5, is_steady=False)
    assert len(lines(capsys)) == 2
    run.train(200, compute=0.1, wait=0.4, overlapped=0.1)
    (report_text,) = lines(capsys)
    assert 'try algorithm="cpd", period="auto", which' in report_text


def test_messages_that_overlap_fully_have_a_rate_but_need_no_advice(capsys: pytest.CaptureFixture[str]) -> None:
    run = Simulated(ONEBIT)
    run.train(60, compute=0.3, wait=0.0, overlapped=0.1)
    assert run.report.metrics() == pytest.approx({"decent/wait_share": 0})
    _, summary = lines(capsys)
    assert "messages moved at 80 Mbit/s" in summary


def test_one_machine_gets_no_figure_and_no_advice_about_a_network(capsys) -> None:
    Simulated(network=replace(NETWORK, hosts=1)).train(50, compute=0.03, wait=0.04)
    _, summary = lines(capsys)
    assert "70 ms per step" in summary and "bit/s" not in summary


def test_a_pause_for_evaluation_changes_no_figure() -> None:
    run = Simulated()
    run.train(20, compute=0.3, wait=0.1)
    run.now += 60
    run.train(40, compute=0.3, wait=0.1)
    assert run.report.metrics() == pytest.approx({"decent/wait_share": 0.25})


def test_a_paused_run_counts_neither_the_time_nor_the_steps(capsys: pytest.CaptureFixture[str]) -> None:
    run = Simulated()
    for _ in range(50):  # Every step follows a pause, and is still timed.
        run.report.resume()
        run.train(1, compute=0.3, wait=0.1)
        for _ in range(2):
            run.report.pause()
            run.now += 0.2
            run.report.end_exchange(replace(ALLREDUCE, has_gradients=False))
            run.report.end_optimizer_step()
    assert run.report.metrics() == pytest.approx({"decent/wait_share": 0.25})
    summary = lines(capsys)[1]
    assert summary.startswith("50 steps so far, without the plain ones: sent 50 MB where plain DDP sends 400 MB")


def test_a_step_that_ends_during_a_pause_is_counted_but_not_timed(capsys: pytest.CaptureFixture[str]) -> None:
    run = Simulated()
    run.train(50, compute=0.3, wait=0.1)
    run.now += 0.1
    run.report.add(Costs(wait_seconds=0.1, sent_bytes=10**6, plain_bytes=8 * 10**6))
    run.report.end_exchange(ALLREDUCE)
    run.report.pause()
    run.report.end_optimizer_step()
    run.report.finish()
    assert run.report.metrics()["decent/wait_share"] == pytest.approx(0.25)
    assert lines(capsys)[-1].startswith("51 steps in total, without the plain ones: sent 51 MB")


@pytest.mark.parametrize("is_ddp", [False, True])
def test_steps_without_an_exchange_are_warned_about_only_after_a_pause(is_ddp: bool, capsys) -> None:
    run = Simulated()
    model = nn.Linear(2, 2)
    model(torch.ones(2)).sum().backward()
    optimizer = torch.optim.SGD(model.parameters())
    if is_ddp:
        optimizer_steps.watch_ddp(model, run.report)
    else:
        announcements.announce_when_counted("announced", "allreduce", run.report)
    run.report.pause()
    for _ in range(2 * optimizer_steps.CHECKED_STEP):
        optimizer_steps.check_step(optimizer)
    assert not lines(capsys)
    run.report.resume()
    for _ in range(optimizer_steps.CHECKED_STEP):
        optimizer_steps.check_step(optimizer)
    (warning,) = lines(capsys)
    assert "not compressed: the first steps of SGD sent no gradients" in warning


def test_a_run_that_ends_while_paused_leaves_the_warnings_on() -> None:
    run = Simulated()
    run.report.pause()
    assert not announcements.may_be_bypassed()
    run.report.finish()
    assert announcements.may_be_bypassed()


def test_the_report_takes_its_options_from_the_config() -> None:
    run_report = RunReport()
    run_report.configure(DecentConfig(report=False, micro_batches=2, cache_gb=1.0, strict_cache=False))
    assert not run_report.enabled
    assert run_report.sharding_options == ["cache_gb", "micro_batches"]


@pytest.mark.parametrize(
    ("attribute", "value", "remedy"),
    [
        ("info", DDP, 'algorithm="cpd"'),
        ("info", replace(DDP, supports_local_steps=False), 'algorithm="sparse"'),
        ("is_sharded", True, 'algorithm="sparse"'),
        ("is_tunable", False, 'algorithm="sparse"'),
    ],
)
def test_local_steps_are_advised_only_where_they_work(attribute: str, value: object, remedy: str, capsys) -> None:
    run = Simulated()
    setattr(run.report, attribute, value)
    run.train(50, compute=0.1, wait=0.3)
    assert lines(capsys)[-1].rpartition("try ")[2].startswith(remedy)


def test_pickles_keep_records_and_options_but_no_report() -> None:
    run = Simulated()
    run.train(20, compute=0.3, wait=0.1)
    stored = pickle.dumps(run.monitor)
    assert b"RunReport" not in stored
    assert pickle.loads(stored).totals == run.monitor.totals

    stored = pickle.dumps(QuantizedState(report=False))
    assert b"monitoring" not in stored
    assert not pickle.loads(stored).monitor.report.enabled


@pytest.mark.parametrize(("seconds", "share", "is_notable"), [(0.02, 0.05, False), (0.12, 0.3, True), (0.6, 1, True)])
def test_the_time_inside_the_host_is_reported(
    capsys: pytest.CaptureFixture[str], seconds: float, share: float, is_notable: bool
) -> None:
    run = Simulated()
    run.host_seconds = seconds  # Several streams together can take longer than the step.
    run.train(50, compute=0.3, wait=0.1)
    expected = {"decent/wait_share": 0.25, "decent/host_share": share}
    assert run.report.metrics() == pytest.approx(expected)
    assert (f"  collectives inside the host ran {share:.0%} of the time\n" in lines(capsys)[1]) == is_notable


def test_models_that_train_one_after_the_other_each_report(capsys: pytest.CaptureFixture[str]) -> None:
    first = Simulated()
    second = Simulated(ONEBIT)
    first.train(4, compute=0.1, wait=0.1)
    second.train(12, compute=0.1, wait=0.1)
    second.report.finish()
    _, first_end, second_start, second_end = lines(capsys)
    assert first_end.startswith("4 steps in total: sent 4 MB")
    assert second_start.startswith("CPD-SGDM at every step")
    assert second_end.startswith("12 steps in total: sent 12 MB")


@pytest.mark.parametrize(
    ("changes", "times"),
    [
        ({"ranks_on_host": 8}, "messages moved at 80 Mbit/s per rank (640 Mbit/s per host), including their latency"),
        ({"is_timed": False}, "1.3 s per step"),
    ],
    ids=str,
)
def test_the_summary_has_the_step_time_and_the_rate(changes: dict[str, Any], times: str, capsys) -> None:
    run = Simulated(network=replace(NETWORK, **changes))
    run.train(50, compute=1.2, wait=0.1)
    summary = lines(capsys)[1]
    assert "1.3 s per step" in summary
    assert f"  {times}" in summary.splitlines()


def test_only_a_method_that_has_run_is_announced(capsys: pytest.CaptureFixture[str]) -> None:
    run = Simulated()
    announcements.announce_when_counted("a reference model", "allreduce", Simulated().report)
    announcements.announce_when_counted("replaced by a checkpoint", "onebit", None)
    announcements.announce_when_counted("trained", "allreduce", run.report)
    assert not lines(capsys)
    run.train(2, compute=0.1, wait=0.1)
    assert lines(capsys) == ["trained\n  2 workers on 2 hosts; about 4 bits per parameter and step"]


class Descent(torch.optim.Optimizer):
    """An optimizer whose step has no graph break, unlike most of torch's."""

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        for parameter in self.param_groups[0]["params"]:
            parameter.sub_(parameter.grad, alpha=0.01)


def accumulated(rank: int, kind: str) -> str:
    """Take four steps of two backward passes with two optimizers, and return the last line of the report."""
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(250, 250, bias=False), nn.Linear(250, 250, bias=False))
    model = module if kind == "plain module" else nn.parallel.DistributedDataParallel(module)
    optimizers: Any = [torch.optim.SGD(layer.parameters(), lr=0.01) for layer in module]
    with fresh_reports(), redirect_stderr(io.StringIO()) as errors:
        if kind == "compiled":
            optimizers = optimizers[:1]
            optimizers[0].step = torch.compile(optimizers[0].step, backend="eager")
        if kind == "one graph":
            optimizers = [Descent(module.parameters(), {})]
            optimizers[0].step = torch.compile(optimizers[0].step, backend="eager", fullgraph=True)
        if kind in ("hook", "compiled", "one graph"):
            closed = QuantizedState()
            model.register_comm_hook(closed, quantized_hook)
        else:
            optimizers = decentralize(model, optimizers, algorithm="allreduce")
            closed = optimizers[-1]
        for micro in range(8):
            model(torch.ones(250)).mean().backward()
            if micro % 2 and kind != "no steps":
                for optimizer in optimizers:
                    optimizer.step()
        closed.close()
    return errors.getvalue().rpartition("decent-opt: ")[2].strip()


@pytest.mark.parametrize(
    ("kind", "count", "megabytes"),
    [
        ("hook", "4 steps", 4),
        ("DDP", "4 steps", 4),
        pytest.param("compiled", "4 steps", 4, marks=pytest.mark.long),
        pytest.param("one graph", "4 steps", 4, marks=pytest.mark.long),
        ("plain module", "4 steps", 4),
        ("no steps", "8 gradient exchanges", 4),
    ],
)
def test_steps_are_those_of_the_optimizer(ranks: RankPool, kind: str, count: str, megabytes: int) -> None:
    line, _ = ranks.run(accumulated, 2, (kind,))
    assert line.startswith(f"{count} in total")
    assert f"where plain DDP sends {megabytes} MB," in line


def test_two_models_share_one_report_and_a_later_run_has_its_own(capsys: pytest.CaptureFixture[str]) -> None:
    first = Simulated()
    second = Simulated()
    for _ in range(3):
        first.train(1, compute=0.1, wait=0.1)
        second.train(1, compute=0.1, wait=0.1)
    first.train(1, compute=0.1, wait=0.1)
    second.report.finish()
    assert len(lines(capsys)) == 1
    Simulated(ONEBIT).train(1, compute=0.1, wait=0.1)
    end, start = lines(capsys)
    assert end.startswith("4 steps in total: sent 7 MB where plain DDP sends 56 MB,")
    assert start.startswith("CPD-SGDM at every step")


def test_a_run_that_is_not_closed_reports_at_exit(capsys: pytest.CaptureFixture[str]) -> None:
    Simulated().train(2, compute=0.1, wait=0.1)
    with mock.patch.dict(vars(sys)):
        vars(sys).pop("last_value", None)  # pytest sets it when a test fails
        report._finish_at_exit()
    assert lines(capsys)[-1].startswith("2 steps in total")


@pytest.mark.parametrize(
    ("error", "context", "is_printed"),
    [(KeyboardInterrupt(), None, True), (RuntimeError(), KeyboardInterrupt(), True), (RuntimeError(), None, False)],
    ids=repr,
)
def test_only_ctrl_c_is_followed_by_a_summary(error: BaseException, context: Any, is_printed: bool, capsys) -> None:
    Simulated().train(8, compute=0.1, wait=0.1)
    error.__context__ = context
    with mock.patch.object(sys, "last_value", error, create=True):
        report._finish_at_exit()
    assert ("200 ms per step" in lines(capsys)[-1]) == is_printed


def report_text(
    rank: int,
    kind: str,
    options: dict[str, Any],
    variable: str = "",
    steps: int = 8,
    resumed_options: dict[str, Any] | None = None,
) -> list[str]:
    """Train a small model on this rank, and return the lines on stderr."""
    torch.manual_seed(rank)
    model = nn.parallel.DistributedDataParallel(nn.Linear(256, 256, bias=False))
    optimizer: Any = (torch.optim.Adagrad if kind == "Adagrad" else torch.optim.AdamW)(model.parameters())
    with (
        fresh_reports(),
        mock.patch.dict(os.environ, {announcements.VARIABLE: variable}),
        redirect_stderr(io.StringIO()) as errors,
    ):
        if kind == "hook":
            closed: Any = QuantizedState(**options)
            model.register_comm_hook(closed, quantized_hook)
        else:
            optimizer = closed = decentralize(model, optimizer, **options)
        for step in range(steps):
            if kind == "resumed" and step == 1:
                saved = optimizer.state_dict()
                optimizer.close()
                optimizer = closed = decentralize(model, torch.optim.AdamW(model.parameters()), **resumed_options or {})
                optimizer.load_state_dict(saved)
                errors.truncate(errors.seek(0))
            model(torch.randn(4, 256)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        closed.close()
    return messages(errors.getvalue())


@pytest.mark.parametrize(
    ("kind", "options", "start", "bits"),
    [
        ("AdamW", {"algorithm": "onebit"}, "CPD-SGDM at every step", "1 bit"),
        (
            "resumed",
            {"algorithm": "onebit"},
            "CPD-SGDM at every step, chosen because the resumed run was saved with it",
            "1 bit",
        ),
        ("Adagrad", {}, "quantized all-reduce, chosen because it is the default", "4 bits"),
        ("AdamW", {"algorithm": "allreduce", "bits": 2}, "quantized all-reduce", "2 bits"),
        ("hook", {"bits": 3}, "quantized all-reduce", "3 bits"),
        ("AdamW", {"algorithm": "pd", "period": 4}, "PD-SGDM", "8 bits"),
        ("AdamW", {"algorithm": "cpd-paper", "period": 2}, "CPD-SGDM with the paper's settings", "0.5"),
    ],
)
def test_rank_0_reports(ranks: RankPool, kind: str, options: dict[str, Any], start: str, bits: str) -> None:
    (first, last), quiet = ranks.run(report_text, 2, (kind, options))
    assert first.startswith(f"decent-opt: {start}\n  2 workers on 1 host; about {bits}")
    # Eight steps of 65536 floats.
    assert "steps in total: sent " in last and (kind == "resumed" or "plain DDP sends 2.1 MB" in last)
    assert not quiet


@pytest.mark.parametrize(
    ("saved", "resumed", "start"),
    [
        ({"algorithm": "cpd", "period": 2}, {}, "CPD-SGDM, chosen because the resumed run was saved with it"),
        ({"algorithm": "onebit"}, {"algorithm": "pd", "period": 4}, "PD-SGDM"),
        ({"algorithm": "onebit"}, {"algorithm": "cpd", "period": 8, "compressor": "int8"}, "CPD-SGDM"),
        ({"algorithm": "pd"}, {"algorithm": "onebit"}, "CPD-SGDM at every step"),
    ],
    ids=str,
)
def test_a_resumed_run_reports_why_it_uses_its_method(
    ranks: RankPool, saved: dict[str, Any], resumed: dict[str, Any], start: str
) -> None:
    (first, _), _ = ranks.run(report_text, 2, ("resumed", saved, "", 8, resumed))
    assert first.startswith(f"decent-opt: {start}\n")


@pytest.mark.parametrize(
    "options",
    [{"algorithm": "pd"}, {"algorithm": "pd", "overlap_steps": 3}, {"algorithm": "cpd"}, {"algorithm": "onebit"}],
    ids=str,
)
def test_the_plain_total_includes_the_steps_after_the_last_round(ranks: RankPool, options: dict[str, Any]) -> None:
    (*_, last), _ = ranks.run(report_text, 2, ("AdamW", options | {"period": 4}, "", 10))
    assert "plain DDP sends 2.62 MB" in last  # ten steps of 65536 floats


@pytest.mark.parametrize("algorithm", ["pd", "cpd"])
def test_the_plain_total_counts_the_whole_model_for_each_fragment(ranks: RankPool, algorithm: str) -> None:
    (*_, last), _ = ranks.run(report_text, 2, ("AdamW", {"algorithm": algorithm, "period": 4, "parts": 4}, "", 10))
    assert "plain DDP sends 2.62 MB" in last


def silenced_on_rank_0(rank: int) -> list[str]:
    return report_text(rank, "AdamW", {"report": rank != 0})


def test_option_and_variable_disable_report(ranks: RankPool) -> None:
    assert ranks.run(silenced_on_rank_0, 2) == [[], []]
    assert ranks.run(report_text, 2, ("AdamW", {"bits": 4, "report": False})) == [[], []]
    assert ranks.run(report_text, 2, ("hook", {"report": False})) == [[], []]
    assert ranks.run(report_text, 2, ("AdamW", {}, "0")) == [[], []]
    assert repr(DecentConfig(report=False)) == repr(DecentConfig())


@pytest.mark.parametrize("algorithm", ["onebit", "pd", "cpd"])
def test_the_advised_period_is_accepted(ranks: RankPool, algorithm: str) -> None:
    (first, *_), _ = ranks.run(report_text, 2, ("AdamW", {"algorithm": algorithm, "period": "auto"}, "", 1))
    assert first.endswith("message size adapts to the network")


def train_on_a_thread(rank: int, algorithm: str) -> None:
    model = nn.Linear(4, 4)
    optimizer = Decentralized(torch.optim.AdamW(model.parameters()), algorithm=algorithm)
    model(torch.full((4,), float(rank))).sum().backward()
    optimizer.step()
    optimizer.close()


@pytest.mark.parametrize("algorithm", ["allreduce", "onebit"])
def test_threads_and_single_workers_print_nothing(algorithm: str, capsys: pytest.CaptureFixture[str]) -> None:
    run_ranks(partial(train_on_a_thread, algorithm=algorithm), 2, "loopback")
    train_on_a_thread(0, algorithm)
    assert "decent-opt:" not in capsys.readouterr().err


def test_trackers_get_the_numbers_of_the_report() -> None:
    run = Simulated()
    metrics = RoundMetrics()
    metrics.follow(run.monitor, Usage.TRAINER)
    run.train(49, compute=0.3, wait=0.1)
    assert "decent/wait_share" not in metrics.values()
    run.train(1, compute=0.3, wait=0.1)
    assert metrics.values()["decent/wait_share"] == pytest.approx(0.25)


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("algorithm", ["allreduce", "onebit"])
def test_the_waiting_share_agrees_with_the_clock_at_100_mbit(algorithm: str, tmp_path: Path) -> None:
    if reason := why_not():
        pytest.skip(reason)
    file = tmp_path / "measured.json"
    script = Path(__file__).with_name("clocked_run.py")
    command = [sys.executable, str(script), algorithm, "1024", "0.05", "60", str(file)]
    with Cluster(2, rate=10**8, name=f"do{os.getpid()}r") as cluster:
        assert wait_for([cluster.start(host, command) for host in range(2)], 250) == [0, 0]
    measured = json.loads(file.read_text())
    least, most = measured["idle_share"]
    assert least - 0.1 < measured["decent/wait_share"] < most + 0.1, measured


@pytest.mark.parametrize(
    ("method", "usage", "wait", "expected"),
    [
        (ALLREDUCE, Usage.KEYWORDS, 0.15, None),
        (ALLREDUCE, Usage.KEYWORDS, 0.7, 'accumulation, or if you fine-tune, try algorithm="sparse",'),
        (ALLREDUCE, Usage.KEYWORDS, 0.7, 'Otherwise try algorithm="cpd", period="auto",'),
        (Method("sparse", 2, adapts=True), Usage.KEYWORDS, 0.7, 'accumulation, or try algorithm="cpd", period="auto",'),
        (ALLREDUCE, Usage.LAUNCHER, 0.7, """"cpd", "period": "auto"}' with the Trainer or `decentralize`,"""),
        (ALLREDUCE, Usage.LAUNCHER, 0.3, "try decent-opt run --config sparse,"),
        (ALLREDUCE, Usage.TRAINER, 0.3, 'try decent_opt={"algorithm": "sparse"},'),
        (ALLREDUCE, Usage.DEEPSPEED, 0.3, """try "decent_opt": {"algorithm": "sparse"} in DeepSpeed's config,"""),
        (Method("allreduce", 2), Usage.HOOK, 0.7, 'try QuantizedState(model=model, algorithm="sparse"),'),
        (ALLREDUCE, Usage.HOROVOD, 0.7, "try compression=SparseCompression(),"),
        (Method("cpd", 0.13), Usage.KEYWORDS, 0.7, 'try algorithm="cpd", period="auto",'),
        (Method("sparse", 1, slices=2), Usage.CONFIG, 0.7, 'try config={"algorithm": "cpd", "period": "auto"},'),
        (Method("allreduce", 4, is_tunable=False), Usage.KEYWORDS, 0.7, 'try algorithm="sparse",'),
        (Method("blocks", 8), Usage.KEYWORDS, 0.3, 'try algorithm="allreduce" instead'),
        (Method("pd", 4), Usage.KEYWORDS, 0.3, 'try algorithm="cpd", period="auto",'),
        (ONEBIT, Usage.KEYWORDS, 0.7, 'try algorithm="cpd", period="auto",'),
        (Method("cpd", None), Usage.KEYWORDS, 0.7, "of the time; use more gradient accumulation"),
    ],
)
def test_advice_matches_entry_point(method: Method, usage: Usage, wait: float, expected: str | None) -> None:
    sentence = advice_on_equal_hosts(wait, method=method, usage=usage)
    assert sentence is None if expected is None else expected in str(sentence)


def advice_on_equal_hosts(
    wait: float, network: Network = NETWORK, method: Method = ALLREDUCE, usage: Usage = Usage.KEYWORDS
) -> str | None:
    hosts = [HostTime(f"gpu-{host}", [host], 1 - wait) for host in range(network.hosts)]
    return advice_for_run(Costs(steps=1, seconds=1.0, wait_seconds=wait), hosts, network, method, usage)


def test_sending_less_is_not_advised_against_latency() -> None:
    sentence = advice_on_equal_hosts(0.3, replace(NETWORK, latency=0.2))
    assert sentence == "every host waits at least 30% of the time; use more gradient accumulation"


@pytest.mark.parametrize(
    ("changes", "is_sharded", "wait", "alone", "advice"),
    [
        ({}, False, 0.52, "960 ms", None),  # too close
        ({}, False, 0.55, "900 ms", "use one host, with 2"),
        ({}, True, 0.55, "900 ms", "if the model fits, use one host, with 2"),
        ({"hosts": 4}, False, 0.7, "1.2 s", None),
        ({"hosts": 4}, False, 0.8, "800 ms", "use one host, with 4"),
        ({"ranks": 6, "ranks_on_host": 4}, False, 0.4, "900 ms", "use one host, with 1.5"),
        ({"ranks": 8, "ranks_on_host": 2}, False, 0.8, "800 ms", "if the model fits, use one host, with 4"),  # pipeline
        ({"hosts": 1}, False, 0.8, None, None),
        ({"is_timed": False}, False, 0.8, None, None),
    ],
    ids=str,
)
def test_even_a_short_run_is_compared_with_one_host(changes, is_sharded, wait, alone, advice, capsys) -> None:
    run = Simulated(network=replace(NETWORK, **changes))
    run.report.is_sharded = is_sharded
    run.train(10, compute=1 - wait, wait=wait)
    run.report.finish()
    summary = lines(capsys)[-1]
    assert re.findall("this host alone would need about (.*) per step", summary) == ([alone] if alone else [])
    assert re.findall("that is faster: (.*) times the gradient accumulation", summary) == ([advice] if advice else [])
    run.report.note_comparison(0.5)  # `--compare` has found a faster way.
    assert len(run.report.describe_one_host()) == bool(alone)


def test_one_host_needs_at_most_the_time_of_all_hosts_in_a_compared_step(capsys) -> None:
    run = Simulated()
    run.train(10, compute=0.4, wait=0.6)
    run.report.note_comparison(0.11)
    run.report.finish()
    summary = lines(capsys)[-1]
    assert "this host alone would need about 220 ms per step" in summary
    assert "use one host" not in summary


def test_one_host_is_not_advised_from_steps_that_will_later_overlap(capsys) -> None:
    run = Simulated(ONEBIT)
    run.train(64, compute=0.1, wait=0.5, is_steady=False)
    assert "use one host" not in lines(capsys)[-1]
    run.train(40, compute=0.1, wait=0.4)
    assert "use one host" in lines(capsys)[-1]


def test_the_metrics_count_all_that_the_report_does(capsys) -> None:
    Simulated().report.add_average(10**9, 1.0)  # of an earlier run
    run = Simulated()
    reference = Simulated().report
    metrics = RoundMetrics()
    metrics.follow(run.monitor, Usage.TRAINER)
    run.report.add_unrecorded(Costs(sent_bytes=10**5))  # The first record includes this forward pass.
    reference.add_unrecorded(Costs(sent_bytes=2 * 10**6, plain_bytes=10**7))
    run.train(4, compute=0.1, wait=0.1)
    run.report.add_average(10**7, 1.0)
    run.report.add_traffic(3 * 10**6)
    run.report.finish()
    assert "sent 19 MB" in lines(capsys)[-1] and metrics.values()["decent/bytes_sent"] == 19 * 10**6
    resumed = RoundMetrics()
    resumed.load_state_dict(metrics.state_dict())
    assert resumed.state_dict() == {"bytes_sent": 19 * 10**6, "allreduce_bytes": 10**7, "step": 0}


def sent_outside_rounds(rank: int, algorithm: str, kind: str) -> float:
    """Return what an operation on different replicas adds to the metric, in models."""
    model = nn.Linear(256, 256, bias=False)
    with fresh_reports():
        optimizer = decentralize(model, torch.optim.AdamW(model.parameters()), algorithm=algorithm, report=False)
        metrics = RoundMetrics()
        metrics.follow(optimizer.monitor, Usage.CONFIG)
        model.weight.data += rank
        if kind == "moments":
            with averaged_moments(optimizer.rounds.algorithm, [model.weight.data]):
                pass
        else:
            getattr(optimizer, kind)()
        optimizer.close()
        return metrics.values()["decent/bytes_sent"] / model.weight.nbytes


@pytest.mark.parametrize(
    ("algorithm", "kind"),
    [("cpd", "consensus_"), ("cpd", "consensus_distance"), ("cpd", "moments"), ("allreduce", "consensus_")],
)
def test_averages_count_as_bytes_sent(ranks: RankPool, algorithm: str, kind: str) -> None:
    assert ranks.run(sent_outside_rounds, 2, (algorithm, kind)) == pytest.approx([1, 1], rel=0.01)
