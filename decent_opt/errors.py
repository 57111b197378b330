"""The exceptions of decent_opt. Each message tells the user what is wrong and what to change."""

from __future__ import annotations

from textwrap import shorten

__all__ = ["ConfigError", "DecentError", "Disagreement", "NotFinite", "PeerLost"]


class DecentError(RuntimeError):
    """Base class of all exceptions of decent_opt."""


class ConfigError(DecentError, ValueError):
    """An option or argument is invalid. The message names the field, the accepted values and the given value."""


class Unsupported(ConfigError):
    """A script's setting or a package's version rules out compression, although the job would run without decent-opt.

    It is raised before the model is changed, so that the launcher can leave it uncompressed by default.

    Attributes:
        package: The package whose version is at fault, if any.
    """

    def __init__(self, message: str, package: str = "") -> None:
        super().__init__(message)
        self.package = package


class Disagreement(ConfigError):
    """The ranks' configurations differ, or one rank's configuration is invalid. It is raised on every rank."""


class PeerLost(DecentError):
    """A peer did not respond in time, or sent an unusable message.

    Attributes:
        rank: The peer's rank in the transport, or None if a collective does not reveal which rank is missing.
        round: The round in which the peer was lost.
    """

    def __init__(self, message: str, *, rank: int | None, round: int) -> None:
        super().__init__(message)
        self.rank = rank
        self.round = round

    def __reduce__(self) -> tuple[object, ...]:
        # Exceptions with keyword-only arguments cannot be pickled by default, and errors cross processes in tests.
        return _rebuild_peer_lost, (str(self), self.rank, self.round)


class NotFinite(DecentError):
    """A round found infinite or NaN parameters, and `on_nonfinite="raise"` is set.

    Attributes:
        names: The affected parameters of this rank. It is empty if only other ranks are affected.
        round: The round that found them.
    """

    def __init__(self, message: str, names: list[str], round: int) -> None:
        super().__init__(message, names, round)
        self.names, self.round = names, round

    def __str__(self) -> str:
        return str(self.args[0])


def describe_error(error: BaseException) -> str:
    """Return a library's error and its root cause in one line.

    The outer message can be a guess: transformers says "check your internet connection" if the Hub answers with 403.
    """
    causes = [error]
    while (cause := causes[-1].__cause__) is not None and cause not in causes:
        causes.append(cause)
    outer, root = (
        shorten(f"{type(one).__name__}: {one}", 400, placeholder=" ...").removesuffix(".")
        for one in (error, causes[-1])
    )
    return outer if str(error) == str(causes[-1]) else f"{outer} (caused by {root})"


def _rebuild_peer_lost(message: str, rank: int | None, round: int) -> PeerLost:
    return PeerLost(message, rank=rank, round=round)
