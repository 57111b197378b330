"""Report a recipe's run as a table, a plot and JSON."""

import json
import math
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from decent_opt.communication import ring_all_reduce_bytes
from decent_opt.monitoring import Monitor, RoundRecord


@dataclass
class Run:
    """The results of one training run. Losses and accuracies are those of the averaged model; bytes are this worker's.

    Attributes:
        group, name: The task and the method, which label the run in the table and the plot.
        workers, steps, warmup_steps, parameters: Counts. `parameters` includes only trainable ones.
        loss, accuracy: Final values on the whole test set. `accuracy` is None unless the task is classification.
        curve: Tuples of (step, loss on a sample of the test set, bytes sent so far).
        rounds: The number of parameter syncs.
        distance: The consensus distance before the final averaging.
        seconds: The training time, without evaluation.
        gradient_bytes: The bytes per element in the baseline all-reduce, which is 4 for DDP in fp32.
        counted_after: Bytes and rounds cover only the steps after this one, such as the step a run resumed from.
    """

    group: str
    name: str
    workers: int
    steps: int
    parameters: int
    warmup_steps: int = 0
    loss: float = math.nan
    accuracy: float | None = None
    curve: list[tuple[int, float, int]] = field(default_factory=list)
    rounds: int = 0
    bytes_sent: int = 0
    bytes_after_warmup: int = 0
    distance: float = 0.0
    seconds: float = 0.0
    gradient_bytes: int = 4
    counted_after: int = 0

    def count(self, records: Iterable[RoundRecord]) -> None:
        """Add up the rounds and bytes in a monitor's records."""
        kept = list(records)
        if len(kept) == Monitor().records.maxlen and kept[0].step > 1:  # the monitor has dropped earlier records
            self.counted_after = kept[0].step
            kept = [record for record in kept if record.step > self.counted_after]
        for record in kept:
            sent = sum(record.bytes_sent.values())
            self.bytes_sent += sent
            self.bytes_after_warmup += sent * (record.step > self.warmup_steps)
            self.rounds += record.kind != "gradient"

    @property
    def all_reduce_ratio(self) -> float:
        """The bytes of an all-reduce at every step divided by this run's, after the warm-up; 0 if it sent none."""
        every_step = ring_all_reduce_bytes(self.gradient_bytes * self.parameters, self.workers)
        steps = self.steps - max(self.warmup_steps, self.counted_after)
        return every_step * steps / self.bytes_after_warmup if self.bytes_after_warmup else 0


def print_whole(table: Table, console: Console) -> None:
    """Print a table at its full width. By default, rich would truncate cells to fit the console."""
    table.width = console.measure(table, options=console.options.update_width(10_000)).maximum
    console.print(table, crop=False)


def report(runs: Sequence[Run], folder: str = "", console: Console | None = None) -> None:
    """Print the table of results. If a folder is given, save `report.png` and `report.json` there."""
    # Use `Text`, because rich would parse square brackets in a plain string as markup.
    title = Text(f"{runs[0].group}, {runs[0].parameters:,} trained parameters")
    table = Table(box=box.SIMPLE_HEAD, title=title)
    columns = ("method", "workers", "steps", "test loss", "accuracy", "MB sent", "of all-reduce", "rounds", "s")
    for column in columns:
        table.add_column(column, justify="left" if column == "method" else "right", no_wrap=True)
    for run in runs:
        ratio = run.all_reduce_ratio
        table.add_row(
            Text(run.name),
            *(str(run.workers), str(run.steps), f"{run.loss:.4f}"),
            "" if run.accuracy is None else f"{100 * run.accuracy:.2f}%",
            f"{run.bytes_sent / 1e6:.2f}",
            f"1/{ratio:.1f}" if ratio else "0",
            *(str(run.rounds), f"{run.seconds:.0f}"),
        )
    console = console or Console()
    print_whole(table, console)
    for run in runs:
        if run.counted_after:
            console.print(Text(f"Bytes and rounds are counted only after step {run.counted_after}."))
    if folder:
        Path(folder).mkdir(parents=True, exist_ok=True)
        if all(run.curve for run in runs):
            from decent_opt.recipes.support import picture  # Matplotlib takes 0.4 s to load, and only one worker plots.

            picture.draw(runs, Path(folder) / "report.png")
        rows = [{**asdict(run), "all_reduce_ratio": run.all_reduce_ratio} for run in runs]
        (Path(folder) / "report.json").write_text(json.dumps(rows, indent=1) + "\n", "utf-8")
        console.print(Text(f"Saved the model, report.png and report.json in {folder}"), soft_wrap=True)
