"""The plot of `decent-opt plan`: step time and time to DDP's loss against the bandwidth between hosts."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from itertools import product
from pathlib import Path

from decent_opt.cli.tables import rounded
from decent_opt.config.sources import short_repr
from decent_opt.errors import ConfigError
from decent_opt.theory.plan import plan
from decent_opt.theory.recommendation import Row
from decent_opt.theory.time import Job, Link, Processor

KINDS = {
    "ddp": "plain",
    "allreduce": "allreduce",
    "signs": "cpd",
    "common": "onebit",
    "momentum": "onebit, owner momentum",
    "sparse": "onebit, sparse",
    "parameters": "pd",
    "average": "pd, exact average",
    "powersgd": "DDP, PowerSGD",
    "bf16": "DDP, bf16 hook",
}
RATES = [10 ** (7 + step / 10) for step in range(47)]  # 10 Mbit/s to 400 Gbit/s


def draw(job: Job, link_of: Callable[[float], Link], processor: Processor, path: Path) -> str:
    """Save the plot, and return a message that summarizes it.

    Args:
        link_of: Returns the link between hosts for a bandwidth in bits per second.

    Raises:
        ConfigError: If matplotlib is missing, or the file cannot be written.
    """
    try:
        from matplotlib.figure import Figure

        from decent_opt.recipes.support.picture import COLOURS, tidy
    except ImportError:
        raise ConfigError("--picture needs matplotlib. Run `pip install matplotlib`.") from None
    if path.suffix.lower() not in (".svg", ".png", ".pdf"):
        raise ConfigError(f"--picture must end in .svg, .png or .pdf, got {short_repr(str(path))}")

    plans = [plan(job, link_of(rate), processor) for rate in RATES]
    figure = Figure(figsize=(10, 4.4), layout="constrained")
    by_step, by_loss = figure.subplots(1, 2)
    for (style, colour), (kind, rows) in zip(product(("-", "--"), COLOURS), by_kind(plans).items(), strict=False):
        rates = [rate / 1e9 for rate, _ in rows]
        by_step.plot(rates, [row.seconds for _, row in rows], color=colour, linestyle=style, label=kind)
        by_loss.plot(rates, [row.to_loss for _, row in rows], color=colour, linestyle=style)
    turn = ddp_from(plans)
    for axes in (by_step, by_loss):
        axes.set(xscale="log", yscale="log", xlabel="Gbit/s between hosts")
        axes.xaxis.set_major_formatter("{x:g}")
        if turn is not None:
            axes.axvline(turn / 1e9, color="#444444", linestyle=":")
        tidy(axes)
    by_step.set(ylabel="estimated seconds per step")
    by_loss.set(ylabel="estimated time to DDP's loss, relative to DDP")
    says = (
        "decent-opt may help at every bandwidth shown"
        if turn is None
        else f"a baseline is estimated to be enough from {rounded(turn / 1e9)} Gbit/s"
    )
    figure.legend(loc="outside lower center", ncols=5, frameon=False, title=says)
    try:
        figure.savefig(path, dpi=160)
    except OSError as error:
        raise ConfigError(f"--picture must be a writable file, got {short_repr(str(path))}: {error.strerror}") from None
    return f"\nWrote {path}:\n{says}."


def by_kind(plans: list[list[Row]]) -> dict[str, list[tuple[float, Row]]]:
    """Return, for each kind of method and bandwidth, the row that fits in memory and reaches DDP's loss first."""
    found = defaultdict[str, list[tuple[float, Row]]](list)
    for rate, rows in zip(RATES, plans, strict=True):
        for key, kind in KINDS.items():
            fitting = [row for row in rows if row.method.kind == key and row.estimate and not row.too_large]
            if fitting:
                found[kind].append((rate, min(fitting, key=lambda row: row.to_loss)))
    return found


def ddp_from(plans: list[list[Row]]) -> float | None:
    """Return the bandwidth from which a baseline is recommended, or None if it never is."""
    answers = [rows[0].method.baseline for rows in plans]
    if not answers[-1]:
        return None
    others = [place for place, plain in enumerate(answers) if not plain]
    return RATES[others[-1] + 1] if others else RATES[0]
