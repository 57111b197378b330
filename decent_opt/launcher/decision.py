"""Decide whether a job's models compress, for all ranks that train together. Only this module pauses them.

    a model is unsupported    it falls back to the framework's collectives, and no other patch attaches it again
    a model is attached       its ranks measure their network, and step aside if it is fast
    its first exchange        if the job has other ranks too, all compress or none
    each later exchange       a comparison may pause or resume it: under `--compare`, or on a moderately fast network

Tensor-parallel peers keep copies of some weights, which stay equal only if all peers treat their gradients alike. The
engine may not know them, so they are reached through polls. By a model's first exchange, all ranks that have computed
a part of its forward pass have answered.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, ref

import torch.distributed as dist
from torch import nn

from decent_opt._exit import at_exit
from decent_opt._patching import on_revert
from decent_opt._private_api import PROCESS_GROUPS
from decent_opt.communication.bandwidth_test import synchronize
from decent_opt.communication.votes import Polls
from decent_opt.config import DecentConfig, Source
from decent_opt.config.switches import Switch, raise_if_required
from decent_opt.errors import Unsupported
from decent_opt.exchange.attachment import Attachment
from decent_opt.exchange.loaded import drop_loaded_shards
from decent_opt.integrations._internal.fallback import fall_back, is_default_method, is_left_plain, leave_plain
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.launcher import fast_network
from decent_opt.launcher.comparison import Comparison
from decent_opt.launcher.copies import CopyCheck
from decent_opt.launcher.messages import print_rank0
from decent_opt.monitoring import announcements
from decent_opt.monitoring.process import process

_is_default = ContextVar("is_default", default=False)


def install_decisions() -> None:
    """Decide on every model that is attached from now on."""
    process.on_attach = lambda attachment: current_job().add(attachment)
    on_revert(lambda: setattr(process, "on_attach", None))
    at_exit(report_unfinished_comparison)
    current_job()


def current_job() -> Job:
    """Return the job of the default process group. Every rank must call this once it has initialized that group."""
    world = dist.group.WORLD
    if script.job is None or (world is not None and not script.job.is_of(world)):
        script.job = Job(world)
    job: Job = script.job
    return job


@contextmanager
def may_stay_plain(source: Source = None) -> Iterator[None]:
    """Let models that are attached inside the context keep their own collectives, unless a method is named.

    Args:
        source: The user's options, if there are others than those of this process.
    """
    token = _is_default.set(is_default_method(source))
    try:
        yield
    finally:
        _is_default.reset(token)


@contextmanager
def plain_if_unsupported(model: nn.Module, source: Source = None) -> Iterator[None]:
    """Run a block that attaches a model inside `may_stay_plain`, and pass its `Unsupported` to `train_plain`."""
    try:
        with may_stay_plain(source):
            yield
    except Unsupported as error:
        train_plain(type(getattr(model, "module", model)).__name__, error, model, source=source)


def train_plain(what: str, error: Unsupported, *models: object, source: Source = None) -> None:
    """Run `fall_back`, and give the models and their wrappers the framework's collectives for good."""
    fall_back(what, error, source)
    leave_plain(*models)
    drop_loaded_shards()
    current_job().fall_back(str(error))


def report_unfinished_comparison() -> None:
    """Say at the end of the process if `--compare` has no result."""
    teams = [] if script.job is None else script.job.teams.values()
    comparisons = [team.comparison for team in teams if team.comparison is not None]
    if Switch.COMPARE.is_on and comparisons and not any(comparison.is_done for comparison in comparisons):
        print_rank0(max(comparisons, key=lambda comparison: comparison.step).why_unfinished())


class _Answer(NamedTuple):
    """What a rank tells the job about each model before its first exchange. A frozen model has the defaults.

    Attributes:
        model: A digest of its modules' names, which tensor-parallel peers share.
        spread: How the model's ranks are spread over the hosts, or "" if it has nothing to compress.
        bits: The measured bandwidth per GPU.
        obstacle: Why this rank has fallen back.
    """

    model: str = ""
    spread: str = ""
    bits: float | None = None
    obstacle: str = ""


class Job:
    """This rank's part in the decisions of one world.

    Attributes:
        teams: By their ranks, or by None if those are all.
        polls: None if the world has no store.
        trained_teams: The number of teams that have exchanged gradients.
    """

    def __init__(self, world: Any) -> None:
        self.teams: dict[frozenset[int] | None, Team] = {}
        self.polls: Polls | None = None
        self.trained_teams = 0
        self._world = None if world is None else ref(world)
        if world is not None and dist.get_backend() not in ("fake", "mpi"):
            with suppress(Unsupported, dist.DistError):  # A short program on rank 0 may have closed the store.
                PROCESS_GROUPS.check()
                self.polls = Polls()

    def is_of(self, world: Any) -> bool:
        """Return whether this is the job of a default process group."""
        return self._world is not None and self._world() is world

    def add(self, attachment: Attachment) -> None:
        """Decide on a new attachment. Collective, unless `team_of` has seen a model of the same ranks."""
        if _is_default.get() and any(map(is_left_plain, attachment.modules)):
            attachment.retire()
        else:
            self.team_of(attachment).add(attachment)

    def team_of(self, attachment: Attachment) -> Team:
        """Return a model's team, and measure its network if that is due. Collective."""
        ranks = None
        if attachment.modules and dist.is_initialized() and attachment.ranks < dist.get_world_size():
            ranks = frozenset(rank for group in attachment.groups for rank in dist.get_process_group_ranks(group))
        if ranks not in self.teams:
            self.teams[ranks] = Team(self, ranks)
        self.teams[ranks].examine(attachment)
        return self.teams[ranks]

    def fall_back(self, obstacle: str) -> None:
        """Close the attachments of models that were left plain, and tell the job if this rank has no others."""
        attachments = [attachment for team in self.teams.values() for attachment in team.attachments]
        for attachment in attachments:
            if any(map(is_left_plain, attachment.modules)):
                attachment.close()
        if self.polls is not None and all(attachment.is_closed for attachment in attachments):
            self.polls.answer(f"start {self.trained_teams}", _Answer(obstacle=obstacle))


@dataclass
class _Member:
    may_stay_plain: bool
    copies: CopyCheck | None
    latest_exchange: int = 0  # among those of the team


class Team:
    """The models that have the same data-parallel ranks, and therefore share all events. It keeps none alive.

    Attributes:
        is_plain: Whether those with the launcher's default method keep the framework's collectives.
    """

    def __init__(self, job: Job, ranks: frozenset[int] | None) -> None:
        self.is_plain = False
        self.comparison: Comparison | None = None
        self._job = job
        self._ranks = set(ranks or ())
        self._is_whole_job = ranks is None
        self._polls = None if ranks is None else job.polls
        self._topic = f"start {job.trained_teams}"
        self._members: WeakKeyDictionary[Attachment, _Member] = WeakKeyDictionary()
        self._bits: float | None = None
        self._is_unlike_peers = False  # whether other teams would not quantize the same gradients alike
        self._has_reported_bits = False
        self._has_trained = False
        self._exchanges = 0
        if Switch.COMPARE.is_on:
            self._compare()

    @property
    def attachments(self) -> list[Attachment]:
        """Those that still exist, which may differ between ranks."""
        return [attachment for attachment in self._members if not attachment.is_closed]

    def examine(self, attachment: Attachment) -> None:
        """Measure the network unless an earlier model has, and tell the job about the model. Collective."""
        if self._bits is None and self.comparison is None and _may_stay_plain(attachment):
            self._bits = fast_network.measure(attachment)
            if self._bits is not None and fast_network.has_measured_all_ranks(attachment):
                self._has_reported_bits = True
                self.is_plain = fast_network.is_fast(self._bits)
                if fast_network.is_uncertain(self._bits):
                    self._compare(self._bits)
                if dist.get_rank() == 0:
                    fast_network.report(self._bits, attachment)
        if self._polls is not None and not self._has_trained:
            trains = any(parameter.requires_grad for parameter in attachment.parameters())
            answer = _Answer(_digest(attachment), _spread(attachment), self._bits) if trains else _Answer()
            self._polls.answer(self._topic, answer)

    def add(self, attachment: Attachment) -> None:
        """Apply the decisions so far to a new attachment, and follow its exchanges."""
        if self.comparison is not None:
            if not self._is_whole_job and self._polls is None:
                self.comparison.give_up("its backend has no store through which all ranks could agree")
            elif (obstacle := attachment.adapter.why_cannot_pause(len(self._members))) is not None:
                self.comparison.give_up(obstacle)
        topic = f"{self._topic}/model {len(self._members)}"
        copies = None if self._polls is None else CopyCheck(self._polls, topic, self._ranks)
        self._members[attachment] = _Member(_may_stay_plain(attachment), copies)
        attachment.observer = self
        attachment.state.on_method_change = partial(self._keep_method, ref(attachment))
        self._apply(attachment)

    def begin_reduction(self, attachment: Attachment) -> None:
        """Agree with the job's other teams, before any gradient is quantized."""
        if not self._has_trained:
            self._has_trained = True
            self._job.trained_teams += 1
            if self._polls is not None:
                synchronize(attachment.device)  # The host may be ahead of the forward pass, and so of its peers.
                answers = self._polls.read(self._topic)
                self._follow_job(attachment, {rank: [_Answer(*one) for one in own] for rank, own in answers.items()})
                if self.comparison is not None:
                    self.comparison.adopt_earlier_verdict(attachment)
                self._apply_to_all(attachment)

    def end_exchange(self, attachment: Attachment) -> None:
        """Check the copies of weights, advance the comparison, and apply its decisions."""
        if (copies := self._members[attachment].copies) is not None:
            copies.end_exchange(attachment)
        if self.comparison is not None and self._is_compared(attachment):
            self.comparison.end_exchange(attachment)
            self.is_plain |= self.comparison.is_automatic and self.comparison.is_done and self.comparison.is_plain
            self._apply_to_all(attachment)
            self._exchanges += 1
            self._members[attachment].latest_exchange = self._exchanges

    def _compare(self, bits_per_gpu: float = 0.0) -> None:
        self.comparison = Comparison(self._polls, self._ranks, lambda: self._job.trained_teams > 1, bits_per_gpu)

    def _is_compared(self, attachment: Attachment) -> bool:
        """Return whether the comparison applies. An automatic one spares a method that was named."""
        if self.comparison is not None and self.comparison.is_automatic:
            return self._members[attachment].may_stay_plain
        return attachment.config.keeps_sharding

    def _follow_job(self, attachment: Attachment, answers: dict[int, list[_Answer]]) -> None:
        """Train plain if other ranks cannot compress alike, or if the network of all of them is fast."""
        compressing = [(rank, answer.bits) for rank, own in answers.items() for answer in own if answer.spread]
        bits = min(self._bits or 0.0, min((speed or 0.0 for _, speed in compressing), default=0.0))
        obstacle = _why_unlike(answers)
        is_plain = fast_network.is_fast(bits) or (obstacle is not None and not attachment.config.lossless)
        # The team's ranks have read different polls if they have trained different models before.
        votes: list[float] = [not is_plain, not fast_network.is_uncertain(bits), obstacle is None]
        compresses, is_certain, is_alike = attachment.max_over_ranks(votes)
        self.is_plain |= not compresses
        self._is_unlike_peers = not is_alike
        if self._would_drift(attachment):
            raise_if_required(f"weights that the ranks share would drift apart, because {obstacle}")
        if self.comparison is None and not is_certain:
            self._compare(bits)
        if self.is_plain and self.comparison is not None:
            self.comparison.is_done = True
        if dist.get_rank() != min((rank for rank, _ in compressing), default=0):
            return
        if self._would_drift(attachment):
            announcements.say(
                f"This job trains uncompressed, so that weights which its ranks share stay equal: {obstacle} "
                f"A sharded model can keep its weight cache with {announcements.launcher_usage().spell(lossless=True)}."
            )
        elif bits and not self._has_reported_bits:
            fast_network.report(bits, attachment)

    def _would_drift(self, attachment: Attachment) -> bool:
        """Return whether a model must stay plain, whatever its method, so that its peers' copies stay equal."""
        return self._is_unlike_peers and not attachment.config.lossless

    def _keep_method(self, reference: ref[Attachment]) -> None:
        """Treat the method of a checkpoint like one that the user has named. Collective."""
        if (attachment := reference()) is not None and self._members[attachment].may_stay_plain:
            self._members[attachment].may_stay_plain = False
            if (self.is_plain or not self._is_compared(attachment)) and not self._would_drift(attachment):
                attachment.resume()

    def _apply_to_all(self, current: Attachment) -> None:
        """Apply the decisions at an event of one model. Others that train have events of their own."""
        self._apply(current)
        since = self._members[current].latest_exchange
        for other in self.attachments:
            # Some ranks may have collected a model already, so it must be paused without communicating.
            is_busy = other.steps.is_exchanging or other.sharded.is_holding
            if self._members[other].latest_exchange <= since and not is_busy:
                self._apply(other)

    def _apply(self, attachment: Attachment) -> None:
        member = self._members[attachment]
        comparison = self.comparison
        if (self.is_plain and member.may_stay_plain) or self._would_drift(attachment):
            attachment.retire()
        elif comparison is None or attachment.is_retired or not self._is_compared(attachment):
            return
        elif not comparison.is_plain:
            attachment.resume(check=False)
            attachment.drain(comparison.is_about_to_pause)
        elif comparison.is_done:
            attachment.retire()
        else:
            attachment.pause(check=False)


def _may_stay_plain(attachment: Attachment) -> bool:
    """Return False if the user or a checkpoint has named a method, or if the layout is not the script's own."""
    config = attachment.config
    has_default_bits = (
        not (config.lossless or config.has_sparse_method) and config.bits == DecentConfig.model_fields["bits"].default
    )
    return _is_default.get() and config.keeps_sharding and has_default_bits


def _digest(attachment: Attachment) -> str:
    if attachment.adapter.checks_tensor_parallel_peers:
        return ""
    names = [name for name, _ in attachment.modules[0].named_modules()]
    return hashlib.sha256(repr((names, attachment.ranks)).encode()).hexdigest()[:16]


def _spread(attachment: Attachment) -> str:
    if not attachment.has_collectives:
        return ""
    hosts = [collectives.group.hosts for collectives in attachment.sharded.active]
    return hashlib.sha256(repr((hosts, attachment.state.network.workers)).encode()).hexdigest()[:16]


def _why_unlike(answers: dict[int, list[_Answer]]) -> str | None:
    """Return a sentence that says why ranks would not quantize their gradients alike, if they would not."""
    first_of_model: dict[tuple[int, str], int] = {}
    for rank, own in sorted(answers.items()):
        if own[-1].obstacle:
            return f"rank {rank} cannot compress. {own[-1].obstacle}"
        for index, answer in enumerate(own):  # Peers attach their models in one order.
            first = first_of_model.setdefault((index, answer.model), rank)
            if answer.model and answer.spread != answers[first][index].spread:
                return f"the data-parallel groups of ranks {first} and {rank} are spread differently over the hosts."
    return None
