"""An interpreter that has read the case files, and forks for each case: packages are imported once, not once a case.

Started by `interpreters.py`, as `PYTHON warm.py FILE…`. A line of JSON on standard input runs a case (`{name, log}`) or
ends it (`{name, end}`), one on standard output tells how it ended. The end of standard input ends everything. With
`--list` it only prints a line `NAME KIND FILE` for each case.

Invariants: this process has one thread, or a fork could copy a lock that nobody opens. A case has a process group of
its own, which ends with it. Nothing that a case does reaches the next one.
"""

import contextlib
import ctypes
import gc
import importlib.util
import json
import os
import pathlib
import selectors
import signal
import sys

import kit

READ_BYTES = 65536
SYS_PIDFD_OPEN = 434


def read_cases(files: list[str]) -> dict[str, tuple[str, str]]:
    """Imports the files. Gives kind and file of each case, by its name."""
    # Files end with `main()`, which runs the case that a person has named.
    kit.main = lambda: None
    found: dict[str, tuple[str, str]] = {}
    for path in files:
        # As for a program of its own; kits lie beside it.
        if (folder := os.path.dirname(path)) not in sys.path:
            sys.path.append(folder)
        # By its path: there are packages called `events` as well.
        spec = importlib.util.spec_from_file_location(f"cases_{pathlib.Path(path).stem}", path)
        assert spec and spec.loader, path
        spec.loader.exec_module(importlib.util.module_from_spec(spec))
        found |= {name: (kind, path) for name, kind in kit.kinds().items() if name not in found}
    return found


def begin(asked: dict[str, str]) -> int:
    """Forks a process that runs a case. Gives its id."""
    if pid := os.fork():
        return pid
    try:
        os.setsid()
        log = os.open(asked["log"], os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644)
        nothing = os.open(os.devnull, os.O_RDONLY)
        for source, place in ((nothing, 0), (log, 1), (log, 2)):
            os.dup2(source, place)
        # What else is open belongs to the process that goes on.
        os.closerange(3, READ_BYTES)
        kit.run(asked["name"])
    finally:
        os._exit(1)


def pidfd_open(pid: int) -> int:
    """Like `os.pidfd_open`, which is missing from a Python that was built with old kernel headers."""
    descriptor = ctypes.CDLL(None, use_errno=True).syscall(SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), "pidfd_open has failed")
    return descriptor


def tell(told: dict[str, object]) -> None:
    os.write(1, json.dumps(told).encode() + b"\n")


def serve() -> None:
    """Runs what is asked for, any number of cases at a time."""
    selector = selectors.DefaultSelector()
    selector.register(0, selectors.EVENT_READ)
    # Names of the cases that run, by their processes.
    running: dict[int, str] = {}
    rest = b""
    while True:
        for key, _ in selector.select():
            if key.fd == 0:
                read = os.read(0, READ_BYTES)
                if not read:
                    for pid in running:
                        kill(pid)
                    return
                *lines, rest = (rest + read).split(b"\n")
                for line in lines:
                    asked = json.loads(line)
                    if asked.get("end"):
                        for pid in [pid for pid, name in running.items() if name == asked["name"]]:
                            kill(pid)
                        continue
                    pid = begin(asked)
                    running[pid] = asked["name"]
                    selector.register(pidfd_open(pid), selectors.EVENT_READ, pid)
                continue
            selector.unregister(key.fd)
            os.close(key.fd)
            # Before its id is free again.
            kill(key.data)
            _, status, used = os.wait4(key.data, 0)
            cpu_s = used.ru_utime + used.ru_stime
            name = running.pop(key.data)
            tell({"name": name, "code": os.waitstatus_to_exitcode(status), "cpu_s": cpu_s})


def kill(pid: int) -> None:
    """Ends a case with all that it has started."""
    # Right after the fork there is no group yet.
    for end in (os.killpg, os.kill):
        with contextlib.suppress(ProcessLookupError):
            end(pid, signal.SIGKILL)


def main() -> None:
    if sys.argv[1] == "--list":
        for name, (kind, path) in read_cases(sys.argv[2:]).items():
            print(name, kind, path)
        return
    read_cases(sys.argv[1:])
    threads = len(os.listdir("/proc/self/task"))
    assert threads == 1, f"{threads} threads after the imports"
    # Shared with the cases as long as nobody writes to it, and the collector would.
    gc.collect()
    gc.freeze()
    serve()


main()
