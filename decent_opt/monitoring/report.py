"""The lines that a run prints about itself: its method at the start, and later what it has cost.

Every `Monitor` has a `RunReport`. The two classes that communicate for all integrations, `QuantizedAllReduce` and
`Worker`, connect it and pass it their exchanges. It decides what is printed when, and leaves the numbers to
`measurement.py`, the advice to `advice.py` and the sentences to `wording.py`.

Every rank measures, rank 0 prints, and nothing here is collective. If a process trains several models together, the
report of the first to communicate is the leader: it includes the costs of the others, which print nothing.
"""

from __future__ import annotations

import math
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from statistics import median

from decent_opt._exit import at_exit
from decent_opt.config.fields import DecentConfig
from decent_opt.config.method import REQUESTED, TITLES, options_to_save
from decent_opt.config.method_rules import SHARDING_OPTIONS, is_active
from decent_opt.config.presets import PRESETS
from decent_opt.config.shares import FIXED_SHARES, most_slices
from decent_opt.monitoring import announcements, job_sinks, job_times
from decent_opt.monitoring.advice import advice_for_run, foreign_traffic_notice, no_sync_advice, one_host_advice
from decent_opt.monitoring.announcements import with_details
from decent_opt.monitoring.costs import Costs
from decent_opt.monitoring.description import Method, Network
from decent_opt.monitoring.engine_info import UNKNOWN, EngineInfo
from decent_opt.monitoring.measurement import Measurement, Summary, summarize
from decent_opt.monitoring.process import process
from decent_opt.monitoring.steps import count_compiled_step
from decent_opt.monitoring.usage import Usage
from decent_opt.monitoring.wording import (
    describe_bytes,
    describe_host_bytes,
    describe_job,
    describe_run,
    describe_times,
    format_count,
    format_seconds,
)

EARLY_STEPS = 50  # after which the first summary is printed
_EARLY_EXCHANGES = 5  # that it also needs, which matters with a long period
_STEADY_STEPS = 40  # timed ones, before any advice
_EXPORT_STEPS = 50  # between summaries in the metrics file, because a job that is killed writes no final one
_TRAFFIC_STEPS = 20  # before the host's traffic is judged, unless the run ends earlier
_SHARE_STEPS = 16  # within which `tau="auto"` takes a share that the run's length has begun to allow
_IDLE_LEADER_STEPS = 8  # A report becomes the leader after this many steps in which its leader took none.


class RunReport:
    """Measures one rank's steps, and prints the report on rank 0.

    Attributes:
        enabled: The option `report`. It silences the lines, but not `metrics`.
        usage: How the user passes options.
        reason: Why the method was chosen, if the caller knows better than the class that communicates.
        info: The engine that would send the same tensors uncompressed.
        is_tunable: False if the caller knows that `cpd` does not suit the optimizer.
        plain_scale: The engine's bytes per byte of those tensors, if it reduces gradients in another dtype. The
            `Monitor` applies it to each record.
        plain_sends_more: Whether the script would send far more than those bytes, as with torch's Muon on DTensors.
        is_sharded: Whether the model is sharded across hosts.
        sharding_options: The options that are set and need such a model.
    """

    def __init__(self, clock: Callable[[], float] = time.perf_counter) -> None:
        self.enabled = True
        self.usage = Usage.KEYWORDS
        self.reason: str | None = None
        self.info: EngineInfo = UNKNOWN
        self.is_tunable = True
        self.plain_scale = 1.0
        self.plain_sends_more = False
        self.is_sharded = False
        self.sharding_options: Sequence[str] = ()
        self._measurement = Measurement(clock, Network(workers=1, hosts=1))
        self._method: Method | None = None
        self._has_host_size = False
        self.asks_for_recovery = False
        self._sparse_options: dict[str, object] = {}
        self._earlier: RunReport | None = None  # the leader of a run that was under way when this one was connected
        self._leader: RunReport | None = None  # the report that includes this one's costs and prints instead of it
        self._last_together = (0, 0)  # the leader's steps and these, when it last took one
        self._summarized_at = 0
        self._finished_at = 0
        self._is_early_done = False
        self._is_advised = False
        self._accumulations: int | None = 0  # in this step, or None once that needs no more advice
        self._chosen_slices: int | None = None  # by `tau="auto"`
        self._has_noted_traffic = False
        self._is_new = True
        self._is_running = False

    # -- describing the run --------------------------------------------------------------------------------------

    def configure(self, config: DecentConfig) -> None:
        """Take `enabled`, `sharding_options` and what else the report needs from the run's options."""
        self.enabled = config.report
        names = SHARDING_OPTIONS - {"cached_export"}
        if config.slices == 1 and "weight_share" in config.model_fields_set:  # Otherwise it is usually the preset's.
            names |= {"weight_share"}
        self.sharding_options = [name for name in sorted(names) if is_active(name, getattr(config, name))]
        self._has_host_size = isinstance(config.host_size, int)
        self.asks_for_recovery = config.recovery
        self.configure_slices(config)

    def configure_slices(self, config: DecentConfig) -> None:
        """Take the options of `sparse`, which a checkpoint may change."""
        own = options_to_save(config)
        if config.estimator == "cyclic":
            own |= {"algorithm": "sparse", "bits": config.bits, "weight_share": config.weight_share}
            own = {name: value for name, value in own.items() if value != PRESETS["sparse"].get(name)}
            if "bits" in config.model_fields_set:  # Unlike the preset's, they also apply to Muon.
                own["bits"] = config.bits
            if "tau" in own and config.weight_share == FIXED_SHARES["weight_share"]:
                del own["weight_share"]
        self._sparse_options = own if config.has_sparse_method else {}

    def connect(self, network: Network) -> None:
        """Set the workers, at the start and whenever they or the method change. The next step prints them."""
        self._method = None
        self._is_running = False
        self._measurement.connect(network)
        leader = process.leader
        self._earlier = leader if leader is not None and leader._steps > 1 else None
        if network.prints:
            announcements.note_attached()

    def spell(self, **options: object) -> str:
        """Return how this user adds options. Those of `sparse` are repeated, or pasting it would reset them."""
        return self.usage.spell(**self._sparse_options | options)

    @property
    def replicas_option(self) -> str:
        """How this user asks for one replica per host."""
        option = self.spell(shard_group_size="host") if self.usage.is_unmodified_loop else "a replica per host"
        return self.info.replicas_setting or option

    @property
    def compute_seconds(self) -> float:
        """The usual time of the latest steps without their waits and their codec, or 0 if none was timed."""
        return median([step.compute_seconds for step in self._measurement.latest] or [0.0])

    @property
    def codec_seconds(self) -> float:
        """The usual time of their codec."""
        return median([step.codec_seconds for step in self._measurement.latest] or [0.0])

    @property
    def is_new(self) -> bool:
        """Whether the run has neither started nor finished. Unlike `is_awaiting_gradients`, all ranks know it."""
        return self._is_new

    @property
    def is_awaiting_gradients(self) -> bool:
        """Whether this rank prints, and the run has neither started nor finished."""
        return self._network.prints and self._is_new

    def announce_resumed(self, title: str, options: str) -> None:
        """Say that a checkpoint has replaced the method, which may have been announced already."""
        self._method = None
        announcements.withdraw(self)
        self.note(f"method changed to {title} with {options} (as in the checkpoint)")

    # -- counting ------------------------------------------------------------------------------------------------

    def add(self, costs: Costs, is_round: bool = True) -> None:
        """Count an exchange.

        Args:
            is_round: Whether it replaces one all-reduce of `plain_bytes` for each step since the last exchange.
        """
        count_compiled_step()
        self._include(self._measurement.count_exchange(costs, is_round))

    def add_average(self, nbytes: int, seconds: float) -> None:
        """Count an average of the replicas between two steps."""
        (self._leader or self)._measurement.count_average(nbytes, seconds)

    def add_traffic(self, nbytes: int) -> None:
        """Count other messages that have no record, such as those that measure the link."""
        (self._leader or self)._measurement.count_traffic(nbytes)

    def add_step_factor(self, factor: float | None) -> None:
        """Count the factor by which `scale_steps` has multiplied a step's learning rate, if it applies."""
        if factor is not None:
            total, steps = self._measurement.step_factors
            self._measurement.step_factors = total + factor, steps + 1

    def add_wait(self, seconds: float) -> None:
        """Count a wait for messages that are too small to say anything about the bandwidth."""
        self._include(Costs(wait_seconds=seconds))

    def add_unrecorded(self, costs: Costs) -> None:
        """Count all costs since the last record of a model that may never have another, such as a reference model."""
        process.unrecorded.include(self._measurement.count_unrecorded(costs))

    def count_accumulation(self) -> None:
        """Note that the running exchange has averaged gradients that included the result of an earlier one."""
        if self._accumulations is not None and self._measurement.exchanges:  # Otherwise a step lies between them.
            self._accumulations += 1

    def end_exchange(self, method: Method) -> None:
        """End an exchange of gradients. A step has several if the script sends them in every micro-batch."""
        if self._measurement.is_paused:
            return
        self._measurement.exchanges += 1
        if self._method is None or (method.has_gradients and not self._method.has_gradients):
            self._start(method)
        if method.adapts and method.slices != self._chosen_slices:
            self._chosen_slices = method.slices
            self._measurement.steady = Costs()  # Advice is about the current share.
        self._confirm(method)

    def end_optimizer_step(self) -> None:
        """Count a step if gradients were exchanged since the last one."""
        if self._accumulations:
            self.note(f"advice: {no_sync_advice(self._accumulations + 1, self.usage)}")
            self._accumulations = None
        if self._measurement.exchanges:
            self._leave_idle_leader()
            self._count_step(is_steady=True)

    def end_step(self, describe: Callable[[], Method], is_steady: bool = True) -> None:
        """Count a step of a method with local steps, and print what is due.

        Args:
            describe: Returns the method. It is first called now, because a loaded checkpoint may have changed it.
            is_steady: False while the method blocks in steps that it will later overlap with compute.
        """
        self._leave_idle_leader()
        self._confirm(self._method or self._start(describe()))
        self._count_step(is_steady)

    def pause(self) -> None:
        """Stop measuring while the framework's own collectives run. Call it after the last `end_exchange`.

        Until `resume`, neither time nor the host's traffic is counted, and no warning says that gradients are not
        compressed. A step is counted only if it exchanged gradients before the pause.
        """
        self._measurement.pause()
        announcements.note_paused(self)

    def resume(self) -> None:
        """Continue measuring after `pause`. It does nothing if the report is not paused."""
        self._measurement.resume()
        announcements.note_pause_ended(self)

    def skip_timing(self) -> None:
        """Leave the next step that ends out of the timed steps."""
        (self._leader or self)._measurement.skip_timing()

    def finish(self) -> None:
        """Print the summary at the end of training, unless there was no step since the last one."""
        measurement = self._measurement
        measurement.skip_timing()  # The time since a compiled step is not part of it.
        count_compiled_step()
        measurement.skip_timing()  # If training continues, the time until then is not part of a step.
        self._is_new = False
        self._is_running = False
        self._accumulations = None
        announcements.note_pause_ended(self)  # A run that ends while paused must not silence the warnings of the next.
        if measurement.exchanges and not self._steps:  # The script updates its weights without a torch optimizer.
            exchanges = format_count(measurement.exchanges, "gradient exchange")
            self.note(f"{exchanges} in total: {self._describe_bytes(measurement.step)}")
            self._take_step()
        elif measurement.exchanges and self._has_news:
            measurement.total.include(self._take_step())
        if self._steps > self._finished_at:
            self._finished_at = self._steps
            self._summarize("in total", is_final=True)

    def summarize_so_far(self) -> None:
        """Print the summary without ending the run, unless there was no step since the last one."""
        if self._has_news:
            self._summarize("so far")

    def read_hosts(self) -> None:
        """Fetch the hosts' compute times for this step's summary. They are lost with the default process group."""
        if self._has_times and (self._prints or (self._network.prints and job_sinks.is_wanted())):
            self._measurement.read_hosts()

    def metrics(self) -> dict[str, float]:
        """Return the numbers of the summary that depend on time, from the first summary on."""
        if not (self._is_early_done and self._has_times):
            return {}
        timed = self._measurement.timed
        found = {"decent/wait_share": timed.wait_share}
        if timed.host_seconds:
            found["decent/host_share"] = timed.host_share
        return found

    def note_comparison(self, step_seconds: float) -> None:
        """Record the shorter step time of `--compare`, which one host has to beat from now on."""
        if self._leader is not None:
            self._leader.note_comparison(step_seconds)
        self._measurement.compared_seconds = step_seconds

    def describe_one_host(self) -> list[str]:
        """Return the line on a step of this host alone, and the advice to use it if it is faster, as far as known."""
        if self._leader is not None:
            return self._leader.describe_one_host()
        measurement = self._measurement
        alone = measurement.one_host_seconds
        if alone is None or self._has_only_weights:
            return []
        line = f"this host alone would need about {format_seconds(alone)} per step, calculated from its compute time"
        steady = measurement.steady
        step_seconds = min(steady.seconds / steady.steps if steady.steps else math.inf, measurement.compared_seconds)
        if step_seconds == math.inf or not self._has_final_share:  # Later steps will wait less.
            return [line]
        advice = one_host_advice(alone, step_seconds, self._network, self.is_sharded)
        return [line] if advice is None else [line, f"that is faster: {advice}"]

    def _count_step(self, is_steady: bool) -> None:
        job_times.note_step()
        process.training_thread = threading.current_thread()
        measurement = self._measurement
        measurement.count_step(self._take_step(), is_steady)
        if self._steps >= _TRAFFIC_STEPS:
            self._note_foreign_traffic()
        if not self._is_early_done and self._steps >= EARLY_STEPS and measurement.timed_exchanges >= _EARLY_EXCHANGES:
            self._is_early_done = True
            self._summarize("so far")
        elif self._steps % _EXPORT_STEPS == 0:
            self._export_summary(summarize(measurement, self._has_times, hosts=()), is_final=False)
        is_steady = measurement.steady.steps >= _STEADY_STEPS and self._has_final_share
        if self._is_early_done and not self._is_advised and is_steady:
            self._advise()

    @property
    def _has_final_share(self) -> bool:
        """Whether something other than the run's length so far keeps `tau="auto"` from sending less."""
        if self._chosen_slices is None:
            return True
        allowed, most = (
            most_slices(0.0, steps, self.is_sharded) for steps in (self._steps - _SHARE_STEPS, sys.maxsize)
        )
        return self._chosen_slices < allowed or self._chosen_slices >= most

    @property
    def _network(self) -> Network:
        return self._measurement.network

    @property
    def _steps(self) -> int:
        return self._measurement.steps

    @property
    def _has_news(self) -> bool:
        return self._steps > self._summarized_at and self._measurement.total.sent_bytes > 0

    # -- several models in one process ---------------------------------------------------------------------------

    def _include(self, costs: Costs) -> None:
        for report in (self, self._leader):
            if report is not None:
                report._measurement.include(costs)

    def _take_step(self) -> Costs:
        step = self._measurement.take_step()
        if process.leader in (None, self):
            step.include(process.unrecorded)
            process.unrecorded = Costs()
        return step

    def _lead_or_follow(self) -> None:
        leader = process.leader
        earlier = self._earlier
        self._earlier = None
        if leader is self or self._leader is not None:
            return
        if leader is not None and leader is not earlier and leader._is_running:
            self._leader = leader
            leader._measurement.include(self._measurement.step)
            return
        if leader is not None:
            leader.finish()
        process.leader = self

    def _leave_idle_leader(self) -> None:
        """Become the leader if the models turn out to train one after the other."""
        leader = self._leader
        if leader is None:
            return
        if leader._steps != self._last_together[0]:
            self._last_together = leader._steps, self._steps
        elif self._steps - self._last_together[1] >= _IDLE_LEADER_STEPS and leader is process.leader:
            leader.finish()
            self._leader = None
            self._method = None  # so that it is printed
            process.leader = self

    # -- printing ------------------------------------------------------------------------------------------------

    def note(self, sentence: str) -> None:
        """Print a line if this rank and this model print the report."""
        if self._prints:
            announcements.say(sentence)

    @property
    def _prints(self) -> bool:
        return self._network.prints and self._leader is None and self.enabled and announcements.is_enabled()

    def _confirm(self, method: Method) -> None:
        """Note that this method has run, and print the launcher's lines, unless a checkpoint has outdated them."""
        self._is_new = False
        self._is_running = True
        if method.has_gradients:
            announcements.confirm(self, method.algorithm)

    def _start(self, method: Method) -> Method:
        reason = self.reason or method.reason
        if self._network.prints or self._network.has_processes:  # On no rank may another model's waits pass as compute.
            self._lead_or_follow()
        if self._network.prints:
            announcements.note_started()
            if process.launcher_reason is not None:
                self.usage = announcements.launcher_usage()
                if method.algorithm == "allreduce":  # Only the options or a checkpoint choose another method.
                    reason = self.reason or process.launcher_reason
                process.launcher_reason = None
        is_tunable = self.is_tunable and self.info.supports_local_steps and not self.is_sharded
        self._method = replace(method, reason=reason, is_tunable=method.is_tunable and is_tunable)
        if method.has_gradients:
            self._announce(self._method)
        elif self._network.prints:
            announcements.warn_nothing_compressed(
                "gradients are not compressed: the first step quantized none. Most likely they are sparse, or a hook "
                f"or a setting makes {self.info.name or 'the engine'} reduce them in a way of its own.",
                self,
            )
        if self.sharding_options and not self.is_sharded:
            self.note(f"ignoring {' and '.join(self.sharding_options)}, because the model is not sharded across hosts")
        if self.asks_for_recovery and not process.has_recovery and self._network.prints:  # even without the report
            announcements.say_once("ignoring recovery, which needs the Trainer; a lost host may cost the checkpoint")
        return self._method

    def _announce(self, method: Method) -> None:
        """Print the method and the reason for an automatic choice, below the launcher's line for this model, if any."""
        network = self._network
        reasons = [] if method.reason == REQUESTED else [f"chosen because {method.reason}"]
        run = describe_run(method, network, self.is_sharded, self._emulates_hosts)
        lines = announcements.take_lines(self, method.algorithm)
        if self._prints and lines:
            lines[-1] = with_details(lines[-1], *(f"this method was {reason}" for reason in reasons), run)
        elif self._prints:
            is_exact = method.is_lossless and method.weight_share == 1
            title = "lossless all-reduce" if is_exact else TITLES[method.algorithm]
            lines = [with_details(", ".join([title, *reasons]), run)]
        for line in lines:
            announcements.say(line)
        values = {"algorithm": method.algorithm, "bits": None if method.is_lossless else method.bits}
        self._export("method", {**values, "reason": method.reason, "workers": network.workers, "hosts": network.hosts})

    def _summarize(self, when: str, is_final: bool = False) -> None:
        """Export the summary, and print it if it is new."""
        measurement = self._measurement
        self.read_hosts()
        summary = summarize(measurement, self._has_times, measurement.hosts)
        self._export_summary(summary, is_final)
        if not self._has_news:
            return
        self._summarized_at = self._steps
        if measurement.has_paused:
            when += ", without the plain ones"
        total = Costs(sent_bytes=summary.sent_bytes, plain_bytes=summary.plain_bytes)
        traffic = f"{format_count(self._steps, 'step')} {when}: {self._describe_bytes(total)}"
        times = describe_times(measurement, summary) + self.describe_one_host()
        if self._emulates_hosts:
            times.append("the hosts are emulated on one machine, so no speedup is expected")
        self.note(with_details(traffic, *times, *describe_job(measurement, summary)))
        self._note_foreign_traffic()

    def _export_summary(self, summary: Summary, is_final: bool) -> None:
        if self._leader is None:
            values = {"is_final": is_final, "baseline": self.info.baseline, **asdict(summary)}
            values["hosts"] = [host._asdict() for host in summary.hosts]
            self._export("summary", values | {"estimated_speedup": None, "is_bandwidth_resolved": False})

    def _export(self, kind: str, values: dict[str, object]) -> None:
        # After the process group is destroyed, only the network still knows whether this is rank 0.
        if self._network.prints and job_sinks.is_wanted():
            job_sinks.write_event(kind, {"model": job_sinks.model_number(self), **values})

    def _describe_bytes(self, costs: Costs) -> str:
        own = describe_bytes(costs, self._network, self.info.baseline, self.plain_sends_more, self._has_only_weights)
        return with_details(own, describe_host_bytes(self._measurement.host_bytes()))

    def _note_foreign_traffic(self) -> None:
        host = self._measurement.host
        # If the engine sends the gradients itself, an earlier warning has named the cause.
        if self._has_noted_traffic or self._has_only_weights or host is None or not host.is_mostly_foreign:
            return
        self._has_noted_traffic = True
        replicas_may_help = self.is_sharded and self.info.replicas_may_help
        self.note(foreign_traffic_notice(self.replicas_option if replicas_may_help else None))

    def _advise(self) -> None:
        self._is_advised = True
        measurement = self._measurement
        if self._method is None or not self._has_times or self._emulates_hosts or measurement.seems_mostly_foreign:
            return
        if sentence := advice_for_run(measurement.steady, measurement.hosts, self._network, self._method, self.usage):
            # The first summary may have come too early to compare with one host.
            one_host = self.describe_one_host() if self._steps > self._summarized_at else []
            self.note(with_details(f"advice: {sentence}", *one_host))

    @property
    def _emulates_hosts(self) -> bool:
        """Whether `host_size` divides one machine into several hosts, to try a job without a cluster."""
        network = self._network
        return self._has_host_size and (network.machines or network.hosts) == 1 < network.workers

    @property
    def _has_only_weights(self) -> bool:
        """Whether the engine sends gradients itself, so that neither their bytes nor their waits are known."""
        return self.is_sharded and self._method is not None and not self._method.has_gradients

    @property
    def _has_times(self) -> bool:
        return self._measurement.has_times and not self._has_only_weights


@at_exit
def _finish_at_exit() -> None:
    # No signal handler is needed: Ctrl-C raises KeyboardInterrupt in the script, after which Python runs this hook.
    leader = process.leader
    if leader is None:
        return
    error = getattr(sys, "last_value", None)
    if error is not None and not _is_interrupt(error):
        leader.enabled = False  # The traceback should remain the last thing that the user sees.
    leader.finish()


def _is_interrupt(error: BaseException | None) -> bool:
    """Return whether this is Ctrl-C, or an error in its wake, as when a peer has already exited."""
    while error is not None and not isinstance(error, KeyboardInterrupt):
        error = error.__context__
    return error is not None
