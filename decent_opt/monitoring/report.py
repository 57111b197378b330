"""The lines that a run prints about itself: its method at the start, and later what it has cost and gained.

Every `Monitor` has a `RunReport`. The two classes that communicate for all integrations, `QuantizedAllReduce` and
`Worker`, connect it and pass it their exchanges.
Every rank measures, rank 0 prints, and nothing here is collective. If a process trains several models together, the
first to communicate reports for all of them.
"""

from __future__ import annotations

import atexit
import sys
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from statistics import median
from typing import Any

from decent_opt.config.method import LAUNCHER_DEFAULT, TITLES
from decent_opt.monitoring import announcements
from decent_opt.monitoring.bandwidth import BandwidthEstimate, Network
from decent_opt.monitoring.estimate import (
    SLOW,
    Costs,
    Method,
    Usage,
    advice,
    baseline,
    foreign_traffic_notice,
    plain_ddp_advice,
    speedup,
)
from decent_opt.monitoring.host_traffic import HostTraffic, Progress

UNTIMED_STEPS = 5  # the first steps allocate, compile and connect
EARLY_STEPS = 50
_SHARING_STEP = 12  # at which ranks publish their bandwidth, early enough for rank 0's first summary
_TRAFFIC_STEPS = 20  # before the host's traffic is judged, unless the run ends earlier
_STEADY_STEPS = 40  # overlapped steps that advice on sending less needs
_PAUSE_RATIO = 10  # a step that computes this many times longer than usual contains a pause, such as an evaluation
_MIN_PAUSE_SECONDS = 1.0
_NOTABLE_HOST_SHARE = 0.1  # of the time, from which the summary mentions the collectives inside the host
_PATIENCE = 8  # steps after which a model reports by itself if the one that reported for it has not stepped


@dataclass
class _Process:
    leader: RunReport | None = None  # the report that prints
    unrecorded: Costs = field(default_factory=Costs)  # of forward passes, which the next step of any model includes
    host_bytes: int = 0  # that have left this host through decent-opt, for all models
    has_new_compiled_step: bool = False
    compiled_steps: int = 0


_process = _Process()


def note_compiled_step() -> None:
    """Make the reports count an optimizer step later. It reads nothing, so `torch.compile` never has to recompile."""
    _process.has_new_compiled_step = True


def compiled_steps() -> int:
    """Return the number of compiled optimizer steps so far. Those between two calls count as one."""
    _process.compiled_steps += _process.has_new_compiled_step
    _process.has_new_compiled_step = False
    return _process.compiled_steps


class RunReport:
    """Measures one rank's steps, and prints the report on rank 0.

    Attributes:
        enabled: The option `report`. It silences the lines, but not `metrics`.
        usage: How the user passes options.
        reason: Why the method was chosen, if the caller knows better than the class that communicates.
        is_tunable: False if the caller knows that the 1-bit sync does not suit the optimizer.
        engine: What would send the same tensors uncompressed, such as "DDP" or "ZeRO-3". None if no engine would.
        plain_scale: The share of their bytes that it would send, if the script casts gradients to a smaller dtype.
        plain_sends_more: Whether the script would send far more than those bytes, as with torch's Muon on DTensors.
        is_sharded: Whether the model is sharded across hosts.
        sharding_options: The options that are set and need such a model.
        replicas_setting: The framework's own setting for one replica per host, if `shard_group_size` does not apply.
    """

    def __init__(self, clock: Callable[[], float] = time.perf_counter) -> None:
        self.enabled = True
        self.usage = Usage.KEYWORDS
        self.reason: str | None = None
        self.is_tunable = True
        self.engine: str | None = None
        self.plain_scale = 1.0
        self.plain_sends_more = False
        self.is_sharded = False
        self.sharding_options: Sequence[str] = ()
        self.replicas_setting: str | None = None
        self._clock = clock
        self._network = Network(workers=1, hosts=1)
        self._bandwidth = BandwidthEstimate(self._network)
        self._method: Method | None = None
        self._earlier: RunReport | None = None  # the leader of a run that was under way when this one was connected
        self._leader: RunReport | None = None  # the report that speaks for this one
        self._steps = 0
        self._step_ended: float | None = None
        self._step = Costs()  # of the step in progress
        self._total = Costs()
        self._timed = Costs()
        self._steady = Costs()  # of the timed steps after those that block only at the start of a run
        self._is_steady = True
        self._covered_steps = 0  # those whose plain all-reduce is counted
        self._compute_seconds: deque[float] = deque(maxlen=16)  # of the latest steps
        self._steps_alone = 0  # since the last step of the report that speaks for this one
        self._leader_steps = 0
        self._summarized_at = 0
        self._is_early_done = False
        self._is_advised = False
        self._host: HostTraffic | None = None
        self._has_noted_traffic = False
        self._compiled_steps = 0
        self._exchanges = 0  # of gradients, since the last step
        self._is_new = True
        self._is_running = False
        self._unrecorded = Costs()  # the part of the next record that is counted already

    def __setstate__(self, state: dict[str, Any]) -> None:
        # Reports in older pickles lack some attributes and have others. They measure the bandwidth again.
        defaults = vars(RunReport()) | {"_bandwidth": BandwidthEstimate(state["_network"])}
        vars(self).update({name: state.get(name, default) for name, default in defaults.items()})

    def connect(self, network: Network) -> None:
        """Set the workers, at the start and whenever they or the method change. The next step prints them."""
        self._method = None
        self._step_ended = None
        self._is_running = False
        self._network = network
        self._bandwidth = BandwidthEstimate(network)
        leader = _process.leader
        self._earlier = leader if leader is not None and leader._steps > 1 else None
        if network.prints:
            announcements.note_attached()
        self._host = None
        if network.prints and network.interfaces:
            self._host = HostTraffic(network.interfaces, self._progress())

    @property
    def replicas_option(self) -> str:
        """How this user asks for one replica per host."""
        has_option = self.usage in (Usage.LAUNCHER, Usage.ENABLE)
        option = self.usage.spell(shard_group_size="host") if has_option else "a replica per host"
        return self.replicas_setting or option

    @property
    def is_awaiting_gradients(self) -> bool:
        """Whether this rank prints, and the run has neither started nor finished."""
        return self._network.prints and self._is_new

    def announce_resumed(self, title: str, options: str) -> None:
        """Say that a checkpoint has replaced the method, which may have been announced already."""
        self._method = None
        announcements.withdraw(self)
        self.note(f"method changed to {title} with {options} (as in the checkpoint)")

    def add(self, costs: Costs, transfer_seconds: float | None, is_round: bool = True) -> None:
        """Count an exchange.

        Args:
            transfer_seconds: How long its messages took, overlapped or not; None if that was not measured.
            is_round: Whether it replaces one all-reduce of `plain_bytes` for each step since the last exchange.
        """
        self._count_compiled_step()
        if transfer_seconds is not None and self._steps >= UNTIMED_STEPS:
            self._bandwidth.add(costs.sent_bytes, transfer_seconds)
        costs = costs.since(self._unrecorded)
        self._unrecorded = Costs()
        self._count_for_host(costs)
        costs.sent_bytes *= self._network.turns
        replaced = self._steps + 1 - self._covered_steps if is_round else 1
        costs.plain_bytes = round(costs.plain_bytes * replaced * self.plain_scale)
        self._covered_steps = self._steps + 1
        self._include(costs)

    def add_wait(self, seconds: float) -> None:
        """Count a wait for messages that are too small to say anything about the bandwidth."""
        self._include(Costs(wait_seconds=seconds))

    def add_unrecorded(self, costs: Costs) -> None:
        """Count all costs since the last record of a model that may never have another, such as a reference model."""
        new = costs.since(self._unrecorded)
        self._count_for_host(new)
        _process.unrecorded.include(new)
        self._unrecorded = costs

    def end_exchange(self, method: Method) -> None:
        """End an exchange of gradients. A step has several if the script sends them in every micro-batch."""
        self._exchanges += 1
        if self._method is None or (method.has_gradients and not self._method.has_gradients):
            self._start(method)
        self._confirm(method)

    def end_optimizer_step(self) -> None:
        """Count a step if gradients were exchanged since the last one."""
        if self._exchanges:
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

    def _count_compiled_step(self) -> None:
        if self._compiled_steps != compiled_steps():
            self._compiled_steps = compiled_steps()
            self.end_optimizer_step()

    def _count_step(self, is_steady: bool) -> None:
        now = self._clock()
        step = self._take_step()
        self._steps += 1
        self._is_steady = is_steady
        step.steps = 1
        self._total.include(step)
        if self._step_ended is not None and self._steps > UNTIMED_STEPS:
            step.seconds = now - self._step_ended
            if not self._is_pause(step):
                self._timed.include(step)
                if is_steady:
                    self._steady.include(step)
        self._step_ended = now
        if self._steps >= _SHARING_STEP:
            self._bandwidth.share()
        if self._host is not None:
            self._host.end_step(self._progress())
            if self._steps >= _TRAFFIC_STEPS:
                self._note_foreign_traffic()
        if not self._is_early_done:
            self._report_early()
        elif not self._is_advised and self._steady.steps >= EARLY_STEPS:
            self._advise()

    def finish(self) -> None:
        """Print the summary at the end of training, unless there was no step since the last one."""
        self._step_ended = None  # The time since a compiled step is not part of it.
        self._count_compiled_step()
        self._step_ended = None  # if training continues, the pause is not part of a step
        self._is_new = False
        self._is_running = False
        if self._exchanges and not self._steps:  # The script updates its weights without one of torch's optimizers.
            self.note(f"{_counted(self._exchanges, 'gradient exchange')} in total: {self._bytes(self._step)}")
            self._take_step()
        elif self._steps > self._summarized_at and self._total.sent_bytes:
            if self._exchanges:
                self._total.include(self._take_step())
            self._bandwidth.read_peers()
            self._summarize("in total")

    def metrics(self) -> dict[str, float]:
        """Return the numbers of the summary that depend on time, from the first summary on."""
        if not (self._is_early_done and self._has_times):
            return {}
        found = {"decent/wait_share": self._timed.wait_share}
        if self._timed.host_seconds:
            found["decent/host_share"] = self._timed.host_share
        if (ratio := self._speedup()) is not None:
            found["decent/estimated_speedup"] = ratio
        return found

    def _include(self, costs: Costs) -> None:
        for report in (self, self._leader):
            if report is not None:
                report._step.include(costs)

    def _take_step(self) -> Costs:
        step = self._step
        self._step = Costs()
        self._exchanges = 0
        if _process.leader in (None, self):
            step.include(_process.unrecorded)
            _process.unrecorded = Costs()
        return step

    def _is_pause(self, step: Costs) -> bool:
        seconds = step.seconds - step.wait_seconds - step.codec_seconds
        self._compute_seconds.append(seconds)
        return seconds > max(_MIN_PAUSE_SECONDS, _PAUSE_RATIO * median(self._compute_seconds))

    # -- the host's traffic --------------------------------------------------------------------------------------

    def _count_for_host(self, costs: Costs) -> None:
        if self._network.hosts > 1:
            _process.host_bytes += round(costs.sent_bytes * self._network.ranks_on_host * self._network.remote_share)

    def _progress(self) -> Progress:
        return Progress(self._clock(), self._steps, _process.host_bytes)

    @property
    def _seems_mostly_foreign(self) -> bool:
        return self._host is not None and self._host.seems_mostly_foreign

    def _host_bytes(self) -> str:
        if self._host is None or (sent := self._host.sent(self._progress())) is None:
            return "only decent-opt's own messages are counted"
        return (
            f"this host sent {format_bytes(sent.total)} on {sent.interface}, "
            f"about {format_bytes(sent.own)} of it through decent-opt"
        )

    def _note_foreign_traffic(self) -> None:
        # If the engine sends the gradients itself, an earlier warning has named the cause.
        if self._has_noted_traffic or self._has_only_weights or self._host is None or not self._host.is_mostly_foreign:
            return
        self._has_noted_traffic = True
        # ZeRO's replicas support none of the likely causes: Muon, experts and tensor parallelism.
        replicas_may_help = self.is_sharded and not (self.engine or "").startswith("ZeRO")
        self.note(foreign_traffic_notice(self.replicas_option if replicas_may_help else None))

    # -- the lines -----------------------------------------------------------------------------------------------

    def _confirm(self, method: Method) -> None:
        """Note that this method has run, and print the launcher's lines, unless a checkpoint has outdated them."""
        self._is_new = False
        self._is_running = True
        if method.has_gradients:
            announcements.confirm(self, method.algorithm)

    def _start(self, method: Method) -> Method:
        reason = self.reason or method.reason
        title = "lossless all-reduce," if method.is_lossless else TITLES[method.algorithm] + ","
        if self._network.prints:
            self._lead_or_follow()
            announcements.note_started()
            if (introduction := announcements.take_introduction()) is not None:
                self.usage = announcements.launcher_usage()
                if introduction.method in (None, method.algorithm):  # A checkpoint may have changed it since.
                    reason = self.reason or introduction.reason or reason
                    title = "this method was"
        if reason == LAUNCHER_DEFAULT and self.usage is Usage.ENABLE:
            reason = "it is the default of `decent_opt.enable()`"
        self._method = replace(method, reason=reason, is_tunable=method.is_tunable and self.is_tunable)
        self._confirm(method)
        if method.has_gradients:
            self.note(f"{title} chosen because {reason}; {self._describe(method)}")
        elif self._network.prints:
            announcements.warn_nothing_compressed(
                "gradients are not compressed: the first step quantized none. Most likely they are sparse, or a hook "
                f"or a setting makes {self.engine or 'the engine'} reduce them in a way of its own."
            )
        if self.sharding_options and not self.is_sharded:
            self.note(f"ignoring {' and '.join(self.sharding_options)}, because the model is not sharded across hosts")
        return self._method

    def _describe(self, method: Method) -> str:
        network = self._network
        workers = f"{network.workers} workers"
        if network.ranks_per_worker > 1:
            workers += f" of {network.ranks_per_worker} ranks"
        size = "message size adapts to the network"
        if method.bits is not None:
            bits = f"{method.bits:.2g}" if method.bits < 10 else f"{method.bits:.0f}"
            size = f"about {bits} bit{'' if bits == '1' else 's'} per parameter and step"
        if method.is_lossless:
            size = "gradients are not quantized"
        elif self.is_sharded:
            size = f"gradients take {method.bits} bits"
        if method.has_weights:
            size += ", and weights are sent losslessly when they change"
        return f"{'shards' if self.is_sharded else workers} on {_counted(network.hosts, 'host')}; {size}"

    def _lead_or_follow(self) -> None:
        leader = _process.leader
        earlier = self._earlier
        self._earlier = None
        if leader is self or self._leader is not None:
            return
        if leader is not None and leader is not earlier and leader._is_running:
            self._leader = leader
            leader._step.include(self._step)
            return
        if leader is not None:
            leader.finish()
        _process.leader = self

    def _leave_idle_leader(self) -> None:
        """Take over the report if the models turn out to train one after the other."""
        leader = self._leader
        if leader is None:
            return
        self._steps_alone = self._steps_alone + 1 if leader._steps == self._leader_steps else 0
        self._leader_steps = leader._steps
        if self._steps_alone >= _PATIENCE and leader is _process.leader:
            leader.finish()
            self._leader = None
            self._method = None  # so that it is printed
            _process.leader = self

    def _report_early(self) -> None:
        # With a long period, wait for enough rounds.
        if self._steps < EARLY_STEPS or not self._bandwidth.is_settled:
            return
        self._is_early_done = True
        self._bandwidth.read_peers()
        self._summarize("so far")
        if self._steady.steps == self._timed.steps or self._advice() is not None:
            self._advise()

    def _summarize(self, when: str) -> None:
        self._summarized_at = self._steps
        line = f"{_counted(self._steps, 'step')} {when}: {self._bytes(self._total)}"
        if self._has_times:
            awaited = "decent-opt's messages" if self._seems_mostly_foreign else "the network"
            line += f"; waited for {awaited} {self._timed.wait_share:.0%} of the time"
            if self._timed.wait_share >= SLOW and self._bandwidth.waits_for_slower_rank:
                line += " (mostly for a slower rank)"
            if self._timed.host_share >= _NOTABLE_HOST_SHARE:
                line += f"; collectives inside the host ran {self._timed.host_share:.0%} of the time"
            # Before the other ranks' estimates are known, a slow peer would look like a slow network.
            knows_peers = self._is_early_done or self._bandwidth.knows_peers
            if knows_peers and (ratio := self._speedup()) is not None:
                bound = "at least " if self.plain_sends_more else ""
                line += f"; estimated speed {bound}{ratio:.1f}x that of {baseline(self.engine)} on this network"
            if not self._is_steady:
                line += " (these first steps block; later ones overlap communication with compute)"
        self.note(line)
        self._note_foreign_traffic()

    def _bytes(self, costs: Costs) -> str:
        sent = format_bytes(costs.sent_bytes) + (" of weights" if self._has_only_weights else "")
        sender = "host" if self._network.turns > 1 else "rank"
        verb = "sends at least" if self.plain_sends_more else "sends"
        plain = f"{baseline(self.engine)} {verb} {format_bytes(costs.plain_bytes)}"
        return f"sent {sent} where {plain}, per {sender}; {self._host_bytes()}"

    def _speedup(self) -> float | None:
        seconds_per_byte = self._bandwidth.seconds_per_byte()
        return (
            None if seconds_per_byte is None or self._seems_mostly_foreign else speedup(self._timed, seconds_per_byte)
        )

    def _advice(self) -> str | None:
        upper_bound = self._bandwidth.upper_bound()
        if self._method is None or upper_bound is None or not self._has_times or self._seems_mostly_foreign:
            return None
        is_steady = self._steady.steps >= _STEADY_STEPS
        costs = self._steady if is_steady else self._timed
        seconds_per_byte = self._bandwidth.seconds_per_byte()
        if self.plain_sends_more and (
            seconds_per_byte is None or plain_ddp_advice(self.usage, costs, seconds_per_byte)
        ):
            return None  # The network may not be fast enough for the bytes that were not counted.
        if seconds_per_byte is not None:
            return advice(self._method, self.usage, costs, seconds_per_byte, is_steady, self.engine)
        # The bandwidth is unknown. Inside a host it is high enough for messages this small; otherwise assume the worst.
        return plain_ddp_advice(self.usage, costs, 0.0 if self._network.hosts == 1 else upper_bound, self.engine)

    def _advise(self) -> None:
        self._is_advised = True
        if (sentence := self._advice()) is not None:
            self.note(f"advice: {sentence}")

    @property
    def _has_only_weights(self) -> bool:
        """Whether the engine sends gradients itself, so that neither their bytes nor their waits are known."""
        return self.is_sharded and self._method is not None and not self._method.has_gradients

    @property
    def _has_times(self) -> bool:
        return self._network.is_timed and self._timed.seconds > 0 and not self._has_only_weights

    def note(self, sentence: str) -> None:
        """Print a line if this rank and this model print the report."""
        if self._network.prints and self._leader is None and self.enabled and announcements.is_enabled():
            announcements.say(sentence)


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"


def format_bytes(nbytes: int) -> str:
    """Return a size with three digits and a decimal unit."""
    value = nbytes / 1e3
    for unit in ("kB", "MB", "GB", "TB"):
        if value < 999.5:
            return f"{value:.3g} {unit}"
        value /= 1e3
    return f"{value:.3g} PB"


@atexit.register
def _finish_at_exit() -> None:
    # After an uncaught exception, the traceback should remain the last thing that the user sees.
    if _process.leader is not None and not hasattr(sys, "last_value"):
        _process.leader.finish()
