"""Keep CI within its budget, by leaving slow cases and the slowest tests to the nightly. `make budget` runs both steps:

    pytest --all-cases --cpu-profile FILE    appends each test's CPU time, including that of its ranks
    python -m tests.helpers.budget FILE      writes tests/nightly_cases.txt, whose entries are then marked as long

CPU time depends far less on parallel tests than wall time does.
"""

import json
import re
import sys
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

LIST = Path(__file__).parents[1] / "nightly_cases.txt"
BUDGET = 1900  # CPU seconds, for the short tests and their fixtures
QUICK = 0.2  # CPU seconds up to which a case always stays
SLOW = 4  # CPU seconds above which all cases of a function move to the nightly
SLOW_FIXTURES = 30  # CPU seconds of shared fixtures above which a whole file moves to the nightly
ALWAYS = re.compile(
    r"tests/(released|packaging|horovod)/"
    r"|test_engine_contract.py::test_four_bits"  # each engine against its plain run
)
ONE_CASE_AT_LEAST = re.compile(  # the default method, the launcher, the reference implementations and the structure
    r"tests/(allreduce|exchange|reference)/|tests/test_"
    r"|tests/integrations/test_(default_method|engine_contract).py"
    r"|tests/launcher/test_(commands|run|sharded_scripts).py"
)


class CpuProfile:
    """A pytest plugin that records the CPU time of each test, and separately that of its shared fixtures."""

    def __init__(self, file):
        self.file = file
        self.record = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        self.record = {"id": item.nodeid, "shared": 0.0, "is_skipped": False}
        start = cpu_seconds()
        result = yield
        self.record["own"] = max(0.0, cpu_seconds() - start - self.record["shared"])
        with open(self.file, "a", encoding="utf-8") as file:
            file.write(json.dumps(self.record) + "\n")
        return result

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        if fixturedef.scope == "function":
            return (yield)
        start = cpu_seconds()
        result = yield
        self.record["shared"] += cpu_seconds() - start
        return result

    def pytest_runtest_logreport(self, report):
        if report.skipped:
            self.record["is_skipped"] = True


def cpu_seconds():
    """Return the CPU time of this process and its descendants, including those that have ended."""
    total = 0.0
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        with suppress(psutil.Error):
            total += sum(process.cpu_times()[:4])
    return total


def mark_nightly_cases(items, listed):
    """Mark the listed files, functions and cases as long.

    However outdated the list is, a function keeps a short case unless it or its file is listed itself.
    """
    functions = defaultdict(list)
    for item in items:
        if item.get_closest_marker("long") is None:
            functions[function_of(item.nodeid)].append(item)
    for function, cases in functions.items():
        slow = [case for case in cases if case.nodeid in listed]
        if function in listed or file_of(function) in listed:
            slow = cases
        elif len(slow) == len(cases):
            slow = slow[1:]
        for case in slow:
            case.add_marker(pytest.mark.long)


def select(seconds):
    """Return the cases that stay in CI, given the seconds of each.

    A function whose cases are mostly slow keeps a slow one, because its quick ones may only check errors. Of those that
    cost about the least, it keeps the one whose parameters its file has used least.
    """
    kept = {case for case, cost in seconds.items() if cost <= QUICK or ALWAYS.search(case)}
    functions = defaultdict(list)
    for case in sorted(seconds):
        functions[function_of(case)].append(case)
    uses = Counter()
    for cases in functions.values():
        slow = [case for case in cases if case not in kept]
        if 2 * len(slow) >= len(cases):
            limit = min(map(seconds.get, slow)) + 1
            affordable = [case for case in slow if seconds[case] <= limit]
            chosen = min(affordable, key=lambda case: (uses[file_and_parameters(case)], seconds[case]))
            uses[file_and_parameters(chosen)] += 1
            kept.add(chosen)
    return kept


def slowest(seconds, fixture_seconds):
    """Return the functions and files that move to the nightly, given the seconds of cases and of files' fixtures.

    A file whose functions are all slow keeps its quickest one.
    """
    files = defaultdict(Counter)
    for case, cost in seconds.items():
        functions = files[file_of(case)]
        functions[function_of(case)] = max(functions[function_of(case)], cost)
    found = set()
    for file, functions in files.items():
        if fixture_seconds[file] > SLOW_FIXTURES:
            found.add(file)
        else:
            found |= {function for function, cost in functions.most_common()[:-1] if cost > SLOW}
    return {name for name in found if not (ALWAYS.search(name) or ONE_CASE_AT_LEAST.search(name))}


def file_of(case):
    return case.partition("::")[0]


def function_of(case):
    return case.partition("[")[0]


def file_and_parameters(case):
    return file_of(case), case.partition("[")[2]


def main(profile):
    records = [json.loads(line) for line in Path(profile).read_text("utf-8").splitlines()]
    seconds = {record["id"]: record["own"] for record in records if not record["is_skipped"]}
    fixture_seconds = Counter()
    for record in records:
        fixture_seconds[file_of(record["id"])] += record["shared"]
    kept = select(seconds)
    whole = slowest({case: seconds[case] for case in kept}, fixture_seconds)
    remaining = {case for case in seconds if whole.isdisjoint((file_of(case), function_of(case)))}
    kept &= remaining
    total = sum(map(seconds.get, kept)) + sum(cost for file, cost in fixture_seconds.items() if file not in whole)
    lines = ["# Written by `make budget`. These count as long tests.", *sorted(whole | (remaining - kept))]
    LIST.write_text("\n".join(lines) + "\n", "utf-8")
    print(f"CI keeps {len(kept)} of {len(seconds)} cases, which take {total:.0f} CPU seconds. The slowest are:")
    for case in sorted(kept, key=seconds.get, reverse=True)[:15]:
        print(f"{seconds[case]:6.1f} s  {case}")
    if total > BUDGET:
        sys.exit(f"The short tests must take at most {BUDGET} CPU seconds, got {total:.0f}.")


if __name__ == "__main__":
    main(sys.argv[1])
