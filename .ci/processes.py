"""Runs Rust tests in parallel, each in a process of its own.

A test that finds at run time that it can't run prints a line `skipped: REASON` and returns. It counts as skipped, as
does a test with `#[ignore = "REASON"]`.
"""

import contextlib
import os
import re
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from results import FAILED, PASSED, SKIPPED, Outcome
from rust_tests import ROOT, Test

# The most tests at a time for each core. Many tests mainly wait for processes, elections or timers.
PER_CORE = 4
SKIP = re.compile(r"^skipped: (.*)$|^test \S+ \.\.\. ignored(?:, (.*))?$", re.MULTILINE)
# The exit code of a test program after a failed test.
TEST_FAILED = 101


class Settings(NamedTuple):
    """How tests are run."""

    env: dict[str, str]
    limit_s: float
    run_ignored: bool


class Finished(NamedTuple):
    """A test that has ended. Its CPU time includes the child processes that it has waited for."""

    outcome: Outcome
    output: str
    seconds: float
    cpu_seconds: float


class Running:
    """A test that has been started, in a process group of its own."""

    def __init__(self, test: Test, settings: Settings) -> None:
        self._test, self._limit_s, self._begun = test, settings.limit_s, time.monotonic()
        self._output = tempfile.TemporaryFile()
        # With one thread, the test would run on the main thread's larger stack, and print into the line of its name.
        options = ["--nocapture", "--color=never", "--test-threads=2", *(["--ignored"] if settings.run_ignored else [])]
        self._process = subprocess.Popen(
            [test.program, "--exact", test.name, *options],
            cwd=ROOT / test.folder,
            env=settings.env | {"CARGO_MANIFEST_DIR": str(ROOT / test.folder)},
            stdin=subprocess.DEVNULL,
            stdout=self._output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )

    def kill(self) -> None:
        """Kills the test and the processes that it has left behind."""
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self._process.pid, signal.SIGKILL)

    def poll(self) -> Finished | None:
        """The result, once the test has ended or has exceeded its time limit."""
        seconds = time.monotonic() - self._begun
        # The process stays a zombie until its group is killed, so no other process can get the group's number.
        has_ended = os.waitid(os.P_PID, self._process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
        if not has_ended and seconds <= self._limit_s:
            return None
        self.kill()
        _, status, usage = os.wait4(self._process.pid, 0)
        self._process.returncode = code = os.waitstatus_to_exitcode(status)
        with self._output:
            self._output.seek(0)
            output = self._output.read().decode(errors="replace")
        status, reason = _judge(code, output) if has_ended else (FAILED, f"hangs: stopped after {self._limit_s:g} s")
        return Finished(Outcome(status, str(self._test), reason), output, seconds, usage.ru_utime + usage.ru_stime)


def _judge(code: int, output: str) -> tuple[str, str]:
    """The status of a test that has ended, and its reason."""
    if code != 0:
        return FAILED, "" if code == TEST_FAILED else f"its program ended with {code}"
    if not re.search(r"test result: ok\. (1 passed|0 passed; 0 failed; 1 ignored)", output):
        return FAILED, "its program ended without a result"
    if skips := SKIP.findall(output):
        return SKIPPED, "; ".join(printed or declared for printed, declared in skips)
    return PASSED, ""


class Cores:
    """Adapts the number of parallel tests to the load of the cores that this process may use."""

    INTERVAL_S = 0.3

    def __init__(self) -> None:
        self._names = {f"cpu{core}" for core in os.sched_getaffinity(0)}
        self._slots = len(self._names)
        self._looked, self._seen = time.monotonic(), self._ticks()

    def _ticks(self) -> tuple[int, int]:
        """Idle ticks and all ticks since the machine's start, or zeros if the kernel doesn't report them."""
        try:
            lines = [line.split() for line in Path("/proc/stat").read_text(encoding="ascii").splitlines()]
            cores = [[int(word) for word in words[1:9]] for words in lines if words and words[0] in self._names]
        except (OSError, ValueError):
            return 0, 0
        return sum(ticks[3] for ticks in cores), sum(map(sum, cores))

    def slots(self) -> int:
        """How many tests may run now. The number rises while a fifth of the cores is idle, and falls otherwise."""
        if time.monotonic() - self._looked >= self.INTERVAL_S:
            (idle, every), (idle_before, every_before) = self._ticks(), self._seen
            self._looked, self._seen = time.monotonic(), (idle, every)
            change = 1 if idle - idle_before > 0.2 * (every - every_before) else -1
            self._slots = min(max(self._slots + change, len(self._names)), PER_CORE * len(self._names))
        return self._slots


def run(tests: list[Test], settings: Settings) -> Iterator[Finished]:
    """Starts the tests in this order, and yields each result. One test runs per core, and more while cores are idle."""
    waiting, running, cores = tests[::-1], list[Running](), Cores()
    try:
        while waiting or running:
            while waiting and len(running) < cores.slots():
                running.append(Running(waiting.pop(), settings))
            time.sleep(0.005)
            for one in list(running):
                if finished := one.poll():
                    running.remove(one)
                    yield finished
    finally:
        for one in running:
            one.kill()
