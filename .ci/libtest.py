"""Reads the output of a Rust test program that was run with `--show-output` on at least two threads.

A test that finds at run time that it can't run prints a line `skipped: REASON` and returns. It counts as skipped,
as does a test with `#[ignore = "REASON"]`.
"""

import re

from results import FAILED, PASSED, SKIPPED, Outcome

# A process that a test has started may write into the same line, before the result.
RESULT = re.compile(r"test (\S+)(?: - should panic)? \.\.\. .*?(ok|FAILED|ignored)(?:, (.*))?$", re.MULTILINE)
CAPTURED = re.compile(r"^---- (\S+) stdout ----$", re.MULTILINE)
SKIP = re.compile(r"^skipped: (.*)$", re.MULTILINE)
# The output of the tests that passed, which lies between the results and the failures.
SUCCESSES = re.compile(r"^successes:\n.*?(?=^failures:$|^test result:|\Z)", re.MULTILINE | re.DOTALL)
STATUS = {"ok": PASSED, "FAILED": FAILED, "ignored": SKIPPED}


def names(listing: str) -> list[str]:
    """The tests in the output of `--list`, in the order in which they start."""
    return [line.removesuffix(": test") for line in listing.splitlines() if line.endswith(": test")]


def finished(output: str) -> dict[str, Outcome]:
    """The tests that have ended, by name."""
    results, _, details = output.partition("\nsuccesses:\n")
    found = {name: Outcome(STATUS[word], name, reason) for name, word, reason in RESULT.findall(results)}
    _, *captured = CAPTURED.split(details)
    for name, text in zip(captured[::2], captured[1::2], strict=True):
        if name in found and found[name].status == PASSED and (reasons := SKIP.findall(text)):
            found[name] = Outcome(SKIPPED, name, "; ".join(reasons))
    return found


def without_successes(output: str) -> str:
    """The output that helps with a failure."""
    return SUCCESSES.sub("", output)
