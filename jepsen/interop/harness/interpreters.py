"""Runs cases in processes of Python, Node and Java that have loaded their packages before.

Used by `site.py`, one `Interpreters` a hub, since Node and Java take the hub's authority when they start. Python forks
for each case (`warm.py`); a process of Node has one case after the other, as long as none leaves anything behind
(`warm.js`); one of Java has all cases, side by side (`java/cases/Runner.java`).
Files of `OWN_PROCESS` start a process for each case, since theirs start browsers.
"""

import contextlib
import dataclasses
import json
import os
import queue
import signal
import subprocess
import threading
import time

from .catalog import Case, folder_of, program_of, warm

# A case that hangs ends here; every wait inside a case is shorter and says what it waited for. On a new machine
# the first case of a component waits while a test build compiles it beside all others: a quarter of an hour.
CASE_S_MAX = 2400
HUNG = f"hangs: stopped after {CASE_S_MAX} s"
END_S_MAX = 5
OWN_PROCESS = ("browser",)


@dataclasses.dataclass(frozen=True)
class Ended:
    """How a process of a case has ended: its exit code, or words, and what it has used of the processors."""

    code: int | str
    cpu_s: float
    # Whether it may have another one.
    again: bool = True


class Warm:
    """A process that waits for cases; see `catalog.warm`."""

    def __init__(self, command: list[str], environment: dict[str, str], log_path: str) -> None:
        with open(log_path, "ab") as log:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=environment,
                start_new_session=True,
            )
        self._lock = threading.Lock()
        self._waiting: dict[str, queue.SimpleQueue[Ended]] = {}
        self.files: set[str] = set()
        threading.Thread(target=self._read, daemon=True).start()

    def run(self, case: Case, log_path: str) -> Ended:
        """Runs a case and waits for its end."""
        told: queue.SimpleQueue[Ended] = queue.SimpleQueue()
        with self._lock:
            self._waiting[case.name_in_file] = told
        self.files.add(case.file)
        self._ask(name=case.name_in_file, file=case.file, log=log_path)
        try:
            return told.get(timeout=CASE_S_MAX)
        except queue.Empty:
            self._ask(name=case.name_in_file, end=True)
            return Ended(HUNG, 0, again=False)

    def close(self) -> None:
        """Ends it, with all that it has started."""
        assert self._process.stdin
        with contextlib.suppress(OSError):
            self._process.stdin.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(END_S_MAX)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()

    def _ask(self, **asked: object) -> None:
        assert self._process.stdin
        try:
            self._process.stdin.write(json.dumps(asked).encode() + b"\n")
            self._process.stdin.flush()
        except BrokenPipeError:
            # `_read` tells who waits.
            pass

    def _read(self) -> None:
        assert self._process.stdout
        for line in self._process.stdout:
            told = json.loads(line)
            self._tell(told.pop("name"), Ended(**told))
        code = self._process.wait()
        with self._lock:
            left = list(self._waiting)
        for name in left:
            self._tell(name, Ended(code or "its process has ended", 0, again=False))

    def _tell(self, name: str, ended: Ended) -> None:
        with self._lock:
            waiting = self._waiting.pop(name, None)
        if waiting:
            waiting.put(ended)


class Interpreters:
    """The processes of one hub. `run` may be called by many threads at once."""

    def __init__(self, cases: list[Case], environment: dict[str, str], folder: str) -> None:
        self._cases, self._environment, self._folder = cases, environment, folder
        self._lock = threading.Lock()
        # By their programs: one of each Python and of Java, and those of Node that have no case now.
        self._shared: dict[str, Warm] = {}
        self._idle: list[Warm] = []
        self._all: list[Warm] = []

    def run(self, case: Case, log_path: str) -> Ended:
        """Runs a case and waits for its end."""
        program = program_of(case.file)
        if program is None or folder_of(case.file) in OWN_PROCESS:
            return self._alone([*([program] if program else []), case.file, case.name_in_file], log_path)
        if program != "node":
            return self._of_all(program).run(case, log_path)
        node = self._node(case.file)
        ended = node.run(case, log_path)
        if ended.again:
            with self._lock:
                self._idle.append(node)
        else:
            node.close()
        return ended

    def close(self) -> None:
        for one in self._all:
            one.close()

    def _of_all(self, program: str) -> Warm:
        """The one that all cases of this program share."""
        with self._lock:
            if program not in self._shared:
                files = sorted({case.file for case in self._cases if program_of(case.file) == program})
                self._shared[program] = self._start([*warm(program), *files])
            return self._shared[program]

    def _node(self, file: str) -> Warm:
        """One that has loaded this file, if there is one."""
        with self._lock:
            self._idle.sort(key=lambda one: file in one.files)
            return self._idle.pop() if self._idle else self._start(warm("node"))

    def _start(self, command: list[str]) -> Warm:
        started = Warm(command, self._environment, os.path.join(self._folder, "interpreters.log"))
        self._all.append(started)
        return started

    def _alone(self, command: list[str], log_path: str) -> Ended:
        """A process for one case."""
        with open(log_path, "wb") as log:
            # A group of its own: what a case has started ends with it, however it ends.
            process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self._environment,
                start_new_session=True,
            )
        begun = time.monotonic()
        end = threading.Timer(CASE_S_MAX, os.killpg, (process.pid, signal.SIGKILL))
        end.daemon = True
        end.start()
        try:
            # Waits without giving its id free, as its group has the same.
            os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        finally:
            end.cancel()
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        _, status, used = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        has_hung = process.returncode != 0 and time.monotonic() - begun >= CASE_S_MAX
        return Ended(HUNG if has_hung else process.returncode, used.ru_utime + used.ru_stime)
