"""A hub with its cases, in a process and a network of its own, so that many hubs stand side by side.

`schedule.py` makes a `Site` for a kind of hub, sends it cases and hears how they ended. `_serve` is the other end: it
starts the hub, serves the commands of the cases (`control.py`) and has the interpreters run them (`interpreters.py`).

Invariant: a site of a kind that isn't `SHARED` has one case at a time, and the next finds the hub as it was at first.
"""

import ctypes
import dataclasses
import multiprocessing
import os
import resource
import signal
import sys
import threading
import time
from multiprocessing.connection import Connection

from . import control, namespace
from .catalog import HOME, PLANNED, Case
from .hub import SHARED, Hub, NodeEnded
from .interpreters import Interpreters

PR_SET_PDEATHSIG = 1
# A process that is forked from one with a single thread has what it needs, and starts at once.
_processes = multiprocessing.get_context("fork")


@dataclasses.dataclass(frozen=True)
class Result:
    """How a case has ended: why it failed (none: it passed), its seconds, and those that its process was computing."""

    case: Case
    reason: str | None
    seconds: float
    cpu_s: float
    # Why it couldn't run, if it couldn't.
    skipped: str | None = None


@dataclasses.dataclass(frozen=True)
class Ready:
    """The hub takes cases now."""

    seconds: float


@dataclasses.dataclass(frozen=True)
class Over:
    """The hub has ended: what its nodes and everything else have used of the processors, or why it failed."""

    nodes_cpu_s: float = 0
    cpu_s: float = 0
    failure: str | None = None


def environment(**more: str) -> dict[str, str]:
    """What cases find in their environment."""
    here = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
    packages = [os.path.join(HOME, name, "node_modules") for name in ("node", "realtime", "issuer")]
    found = {
        **os.environ,
        "NODE_PATH": os.pathsep.join(packages),
        "PYTHONPATH": os.path.join(here, "python"),
        "PYTHONUNBUFFERED": "1",
        "PYTHONDONTWRITEBYTECODE": "1",
    }
    # Proxies of the surroundings must not stand between an SDK and localhost.
    return {name: value for name, value in found.items() if not name.lower().endswith("_proxy")} | more


class Site:
    """The runner's end."""

    def __init__(self, kind: str, name: str, cases: list[Case], binary: str, apart: bool) -> None:
        self.kind, self.name = kind, name
        self.is_ready = False
        self.running: dict[str, Case] = {}
        self.pipe, theirs = _processes.Pipe()
        self.process = _processes.Process(target=_serve, args=(theirs, kind, name, cases, binary, apart), daemon=True)
        self.process.start()
        theirs.close()

    def run(self, case: Case) -> None:
        """Begins a case. A `Result` will come out of `pipe`."""
        self.running[case.name] = case
        self.pipe.send(case)

    def end(self) -> None:
        """Stops the hub. `Over` will come out of `pipe`."""
        self.is_ready = False
        self.pipe.send(None)


def _serve(pipe: Connection, kind: str, name: str, cases: list[Case], binary: str, apart: bool) -> None:
    """Runs the hub and its cases until there is nobody who wants more."""
    # Ctrl-C is for the runner, and with it everything ends.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    # Linux may share the processors between sessions. Each case has a session, so the nodes of each hub need one too.
    os.setsid()
    if apart and not namespace.enter():
        pipe.send(Over(failure="no network of its own"))
        return
    # What compiles for long does so once for all runs. That it can is what the tests of `broker/services/wasm` show.
    os.environ.setdefault("FLEETLINE_FUNCTIONS_CACHE", os.path.join(HOME, "compiled"))
    hub, interpreters, over = Hub(binary, os.path.join(HOME, "run"), kind, HOME, name), None, Over()
    try:
        begun = time.monotonic()
        hub.start()
        assert hub.rest
        commands = control.Commands(hub)
        authority = hub.rest.hub["authority"]
        given = environment(
            INTEROP_CONTROL=control.serve(commands),
            INTEROP_HUB=hub.path,
            NODE_EXTRA_CA_CERTS=authority,
            REQUESTS_CA_BUNDLE=authority,
            SSL_CERT_FILE=authority,
        )
        interpreters = Interpreters(cases, given, hub.home)
        pipe.send(Ready(time.monotonic() - begun))
        tell = threading.Lock()

        def run(case: Case) -> None:
            commands.stops_instead_of_killing = case.name.endswith(PLANNED)
            result = _run(interpreters, case)
            if kind not in SHARED:
                hub.restore()
            with tell:
                pipe.send(result)

        while case := pipe.recv():
            if kind in SHARED:
                threading.Thread(target=run, args=(case,), daemon=True).start()
            else:
                run(case)
    except (OSError, RuntimeError, NodeEnded, EOFError) as error:
        over = Over(failure=f"{type(error).__name__}: {error}")
    finally:
        if interpreters:
            interpreters.close()
        nodes = hub.cpu_s()
        hub.close()
    # All that has ended by now, and this process.
    used = sum(sum(resource.getrusage(who)[:2]) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    pipe.send(dataclasses.replace(over, nodes_cpu_s=nodes, cpu_s=used))


def _run(interpreters: Interpreters, case: Case) -> Result:
    log_path = os.path.join(HOME, "logs", f"{case.name}.log")
    begun = time.monotonic()
    ended = interpreters.run(case, log_path)
    seconds = time.monotonic() - begun
    with open(log_path, "a+", encoding="utf-8", errors="replace") as log:
        # A case that hangs before its start has no log yet.
        log.seek(0)
        lines = [line.strip() for line in log if line.strip()]
    if ended.code == 0:
        skipped = next((line.removeprefix("SKIPPED ") for line in lines if line.startswith("SKIPPED ")), None)
        return Result(case, None, seconds, ended.cpu_s, skipped)
    told = [line.removeprefix("REASON ") for line in lines if line.startswith("REASON ")]
    end = ended.code if isinstance(ended.code, str) else f"ended with {ended.code}"
    reason = told[-1] if told else f"{end}: {lines[-1] if lines else 'no output'}"
    return Result(case, reason, seconds, ended.cpu_s)
