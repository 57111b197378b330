"""The first lines of `decent-opt plan`: the soonest way to the loss, and what it costs."""

from __future__ import annotations

from collections.abc import Sequence

from decent_opt.cli.plan.advice import MOSTLY_IDLE, answer, fitted_period, spoken, times
from decent_opt.cli.tables import parameter_count, rounded
from decent_opt.theory.recommendation import WORTH_IT, Row, Verdict, verdict
from decent_opt.theory.soonest import Choice, Way


def verdict_of(choice: Choice, rows: Sequence[Row]) -> Verdict:
    """Return the kind of a choice."""
    if choice.best.row is rows[0]:
        return verdict(rows)
    method = choice.best.row.method
    return Verdict.FEWER_HOSTS if method.baseline or method.is_default else Verdict.OTHER_METHOD


def headline(choice: Choice, rows: Sequence[Row]) -> str:
    """Return the recommendation as one sentence."""
    best = choice.best
    everyone = choice.unchanged
    found = verdict_of(choice, rows)
    if found is Verdict.FEWER_HOSTS:
        ratio = everyone.seconds / best.seconds
        result = f"take an estimated {times(ratio)} as long" if ratio > WORTH_IT else "be no faster, by this estimate"
        return f"Use {on_hosts(best)}: {_name(everyone)} on all {everyone.hosts} would {result}."
    if found is Verdict.OTHER_METHOD:
        rival = min(filter(None, [choice.fewest, everyone]), key=lambda way: way.seconds)
        where = "" if best.hosts == everyone.hosts else f" on {on_hosts(best)}"
        other = "one host" if rival.hosts == 1 else _name(rival)
        if rival.hosts not in (1, best.hosts):
            other += f" on {on_hosts(rival)}"
        gain = times(rival.seconds / best.seconds)
        return f"Use {_name(best)}{where}: it reaches the same loss an estimated {gain} as fast as {other}."
    return answer(rows, best.job)


def costs(choice: Choice) -> str:
    """Return what following the recommendation costs, or else what the fewest hosts would."""
    best = choice.best
    sentences = []
    if best.hosts < choice.unchanged.hosts:
        more = rounded(choice.unchanged.hosts / best.hosts, 3)
        what = "tokens per GPU and step" if choice.unchanged.hosts % best.hosts else "gradient accumulation"
        sentences.append(f"Multiply your {what} by {more} to keep the batch.")
    if (study := best.study) is not None:
        steps = (
            f"it needed {best.steps_factor - 1:.0%} more steps and data" if best.steps_factor >= 1.005 else "it kept up"
        )
        setting = f"{parameter_count(study.parameters)} parameters on {study.workers} hosts"
        if period := fitted_period(best.row.method):
            sentences.append(period)
            setting += f" and tau=1/{study.period}" if best.row.method.is_sparse else f" and a period of {study.period}"
        sentences.append(
            f"This changes the training, so check the loss. In its worst comparable test, with {setting}, {steps}, "
            "which the estimate includes."
        )
    elif best.hosts < choice.unchanged.hosts:
        sentences.append("More hosts need more tokens per step or a faster network to pay.")
    elif (fewest := choice.fewest) is not None:
        ratio = rounded(fewest.seconds / best.seconds)
        sentences.append(f"{on_hosts(fewest).capitalize()} would take an estimated {ratio} times as long.")
    if best.row is not choice.unchanged.row and 1 - best.row.trains > MOSTLY_IDLE:  # else `idle_warning` says so
        sentences.append(f"Warning: the GPUs would still idle {min(0.99, 1 - best.row.trains):.0%} of the time.")
    return " ".join(sentences)


def on_hosts(way: Way) -> str:
    """Return "one host" or "3 hosts"."""
    return "one host" if way.hosts == 1 else f"{way.hosts} hosts"


def _name(way: Way) -> str:
    method = way.row.method
    if method.baseline:
        return spoken(method, way.job)
    if method.is_default:
        return "the default"
    if not method.changes_training:
        return "`allreduce` with one replica per shard group" if method.sharded else "`allreduce`"
    return f"`{method.options['algorithm']}`" + (
        f" with {method.options['bits']} bits" if "bits" in method.options else ""
    )
