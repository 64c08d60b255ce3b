"""The outcomes of tests, and the summary that ends a run.

`supervise.py` names a file in the variable `TEST_RESULTS`. Every runner below it appends one line per test to that
file: status, name and reason, separated by tabs. Without the variable, a runner prints its own summary.
"""

import os
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

VARIABLE = "TEST_RESULTS"
PASSED, FAILED, SKIPPED = "passed", "failed", "skipped"


class Outcome(NamedTuple):
    """How one test ended. A test that failed or was skipped has a reason."""

    status: str
    name: str
    reason: str = ""


def summary(outcomes: list[Outcome]) -> str:
    """A line for each skipped or failed test, and then the totals."""
    lines = [
        f"{status}: {one.name}{one.reason and f' ({one.reason})'}"
        for status in (SKIPPED, FAILED)
        for one in outcomes
        if one.status == status
    ]
    totals = (f"{sum(one.status == status for one in outcomes)} {status}" for status in (PASSED, FAILED, SKIPPED))
    return "\n".join([*lines, ", ".join(totals)])


def report(outcomes: list[Outcome]) -> None:
    """Adds the outcomes to the run that this process is part of, or prints their summary."""
    if path := os.environ.get(VARIABLE):
        append(Path(path), outcomes)
    else:
        print(summary(outcomes), flush=True)


def append(path: Path, outcomes: Iterable[Outcome]) -> None:
    """Writes them in one piece, because runners work in parallel."""
    text = "".join("\t".join(" ".join(field.split()) for field in one) + "\n" for one in outcomes)
    with path.open("ab", buffering=0) as file:
        file.write(text.encode())


def read(path: Path) -> list[Outcome]:
    """The outcomes that runners have appended."""
    return [Outcome(*line.split("\t", 2)) for line in path.read_text(encoding="utf-8").splitlines()]
