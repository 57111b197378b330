"""Plot the loss against steps, and against the bytes that a worker has sent so far."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Protocol

from matplotlib.figure import Figure
from matplotlib.lines import Line2D

# Based on the Okabe-Ito palette, which is colorblind-safe and readable in grayscale. Colors repeat if needed.
COLOURS = ("#000000", "#0072B2", "#D55E00", "#999999", "#009E73", "#CC79A7", "#56B4E9", "#E69F00")
STYLES: tuple[Any, ...] = ("--", "-", ":", "-.")


class Curve(Protocol):
    """The attributes of a run that are plotted."""

    @property
    def group(self) -> str: ...
    @property
    def name(self) -> str: ...
    @property
    def curve(self) -> list[tuple[int, float, int]]: ...  # (step, loss, bytes sent)


def draw(rows: Sequence[Curve], path: Path) -> None:
    """Save the plot, with one color per method and one line style per group."""
    colours = {name: COLOURS[i % len(COLOURS)] for i, name in enumerate(dict.fromkeys(r.name for r in rows))}
    styles = {group: STYLES[i % len(STYLES)] for i, group in enumerate(dict.fromkeys(r.group for r in rows))}
    figure = Figure(figsize=(10, 4.6), layout="constrained")
    by_step, by_bytes = figure.subplots(1, 2, sharey=True)
    for row in rows:
        look: dict[str, Any] = {"color": colours[row.name], "linestyle": styles[row.group], "linewidth": 1.6}
        steps, losses, sent = zip(*row.curve, strict=True)
        by_step.plot(steps, losses, **look)
        if sent[-1]:
            by_bytes.plot([b / 1e6 for b in sent if b], [x for x, b in zip(losses, sent, strict=True) if b], **look)
        else:
            by_bytes.axhline(losses[-1], **look)  # it sent nothing, so draw its final loss as a line
            place = {"xy": (0.01, losses[-1]), "xycoords": ("axes fraction", "data"), "va": "bottom"}
            by_bytes.annotate(_plain(f"{row.group}: no communication"), **place, fontsize="small", color=look["color"])
    # Crop the untrained model's loss, which would dwarf the rest of the curve.
    by_step.set_ylim(top=0.1 + max(row.curve[min(1, len(row.curve) - 1)][1] for row in rows))
    by_step.set(xlabel="step", ylabel="validation loss")
    by_bytes.set(xlabel="MB sent per worker (log scale)", xscale="log")
    by_bytes.xaxis.set_major_formatter("{x:g}")
    for axes in (by_step, by_bytes):
        tidy(axes)
    lines = [Line2D([], [], color=colour, linewidth=2, label=_plain(name)) for name, colour in colours.items()]
    lines += [Line2D([], [], color="#444444", linestyle=style, label=_plain(group)) for group, style in styles.items()]
    says = "Every p steps, PD sends parameters and CPD sends compressed parameter differences"
    title = says if any("p=" in row.name for row in rows) else None
    figure.legend(handles=lines, loc="outside lower center", ncols=min(6, len(lines)), frameon=False, title=title)
    figure.savefig(path, dpi=160)


def tidy(axes: Any) -> None:
    """Add a light grid, and remove the top and right spines."""
    axes.grid(True, which="major", color="#dddddd", linewidth=0.6)
    axes.set_axisbelow(True)
    axes.spines[["top", "right"]].set_visible(False)


def _plain(text: str) -> str:
    """Escape dollar signs, which matplotlib would parse as math."""
    return text.replace("$", r"\$")
