"""Decides which case begins when, and which hubs stand: as many as keep the processors busy, and no more.

Used by `run.py`. Cases mostly wait, for each other, for disks and for timers, so their number says little: the next one
begins when the processors have been idle for a part of the last moment, whoever uses them. A few always run.

Invariants: each case runs once. A hub that no waiting case needs ends at once, since nodes cost something even at rest.
For the same reason, no hub starts while another hub is idle and has cases left.
"""

import collections
import multiprocessing.connection
import os
import time
from collections.abc import Iterator

from .catalog import Case
from .hub import KINDS, SHARED
from .site import Over, Ready, Result, Site

# Shares of the processors' time, over how long at least.
IDLE_MIN = 0.15
LOOK_S = 0.3
# For each core so many run in any case: others may keep the machine busy, and most cases wait more than they compute.
ALWAYS = 3
# The limit for each core. Cases that all wait at one moment may all compute at the next.
AT_MOST = 6
# A browser draws live pages all the time, so its case counts as several.
BROWSER_WEIGHT = 3
# What a case takes, more or less, until a run has shown it: it only decides what comes first. By the ends of names, for
# those that wait for time to pass, and by the kinds of hubs. A component in JavaScript takes long to compile.
SECONDS_BY_END = {
    "auditor.long_log": 120.0,
    "keep_alive": 14.0,
    "expiry": 7.0,
    "token_renewal": 11.0,
    "reachable": 25.0,
    "balance": 14.0,
    "positions": 10.0,
    "producer": 12.0,
    "planned_restart": 20.0,
    "durable": 20.0,
    "administration": 25.0,
    "getting_started": 20.0,
    "hub_export": 20.0,
    "openapi": 20.0,
    "bad_link": 600.0,
    "quic.campaign": 600.0,
    "kafka.spark": 300.0,
    "kafka.streams": 300.0,
    "many_updates": 300.0,
    "mail_burst": 200.0,
}
SECONDS = {"single": 2.0, "balanced": 2.0, "stored-s3": 5.0, "stored-azure": 5.0, "tiers/wasm": 20.0, "tiers": 6.0}
SECONDS_OTHERS = 12.0
# A further hub of a kind pays when this much is left for each that stands.
FURTHER_S = 45.0


def _weight(kind: str) -> int:
    """A case counts once for each node of its hub, because the nodes and their workers split one share of the CPU."""
    nodes, _ = KINDS[kind.partition("/")[0]]
    return nodes


class Load:
    """How busy the processors are, whoever uses them."""

    def __init__(self) -> None:
        self._at, self._seen = time.monotonic(), self._times()
        self._first = self._seen

    @staticmethod
    def _times() -> tuple[int, int]:
        """Ticks of all kinds, and those in which nothing ran."""
        with open("/proc/stat", encoding="ascii") as file:
            ticks = [int(word) for word in file.readline().split()[1:9]]
        # Waiting for a disk is idle time too.
        return sum(ticks), ticks[3] + ticks[4]

    def has_room(self) -> bool:
        """Whether there was idle time since the last case began; a moment has to pass before that is known."""
        if time.monotonic() - self._at < LOOK_S:
            return False
        (whole, idle), seen = self._times(), self._seen
        return idle - seen[1] > IDLE_MIN * (whole - seen[0])

    def busy(self) -> float:
        """The busy share of all time so far."""
        whole, idle = (now - then for now, then in zip(self._times(), self._first, strict=True))
        return 1 - idle / max(whole, 1)

    def begin(self) -> None:
        """Something begins: what was seen before says nothing any more."""
        self._at, self._seen = time.monotonic(), self._times()


class Schedule:
    """Runs cases. `results` gives what happens, until all have ended."""

    def __init__(self, cases: list[Case], binary: str, apart: bool, known: dict[str, float]) -> None:
        self._binary, self._apart, self._known = binary, apart, known
        self._cases = cases
        self._waiting: dict[str, collections.deque[Case]] = {}
        for case in sorted(cases, key=self._seconds, reverse=True):
            self._waiting.setdefault(case.kind, collections.deque()).append(case)
        self._sites: list[Site] = []
        self._load = Load()
        self._cores = len(os.sched_getaffinity(0))
        self._numbers: collections.Counter[str] = collections.Counter()

    def _seconds(self, case: Case) -> float:
        if case.name in self._known:
            return self._known[case.name]
        by_kind = SECONDS.get(case.kind, SECONDS.get(case.kind.partition("/")[0], SECONDS_OTHERS))
        return next((seconds for end, seconds in SECONDS_BY_END.items() if case.name.endswith(end)), by_kind)

    def results(self) -> Iterator[tuple[Site, Ready | Result | Over]]:
        """What the hubs tell, while everything gets its turn."""
        while self._sites or any(self._waiting.values()):
            self._begin()
            pipes = {site.pipe: site for site in self._sites}
            for pipe in multiprocessing.connection.wait(list(pipes), LOOK_S):
                site = pipes[pipe]  # type: ignore[index]
                try:
                    told = site.pipe.recv()
                except EOFError:
                    told = Over(failure="its process has ended")
                match told:
                    case Ready():
                        site.is_ready = True
                    case Result():
                        del site.running[told.case.name]
                    case Over():
                        site.process.join()
                        self._sites.remove(site)
                yield site, told

    def close(self) -> None:
        """Ends everything at once."""
        for site in self._sites:
            site.process.terminate()
        for site in self._sites:
            site.process.join()

    def _begin(self) -> None:
        """Begins what there is room for, and ends hubs that nobody needs."""
        for site in self._sites:
            if site.is_ready and not site.running and not self._waiting[site.kind]:
                site.end()
        while next_one := self._next():
            kind, site = next_one
            is_idle = site is not None and not site.running
            if not is_idle and not self._has_room():
                break
            if site:
                site.run(self._waiting[kind].popleft())
            else:
                self._numbers[kind] += 1
                number = self._numbers[kind]
                name = kind if number == 1 else f"{kind}-{number}"
                wanted = [case for case in self._cases if case.kind == kind]
                self._sites.append(Site(kind, name, wanted, self._binary, self._apart))
            self._load.begin()

    def _has_room(self) -> bool:
        # What only begins counts too: a hub that starts is busy.
        begun = sum(max(len(site.running), not site.is_ready) * _weight(site.kind) for site in self._sites)
        browsers = sum(name.startswith("browser.") for site in self._sites for name in site.running)
        begun += (BROWSER_WEIGHT - 1) * browsers
        return begun < ALWAYS * self._cores or (begun < AT_MOST * self._cores and self._load.has_room())

    def _next(self) -> tuple[str, Site | None] | None:
        """What is the most urgent of what can begin: a case on this hub, or a further hub of this kind."""
        found: list[tuple[float, str, Site | None]] = []
        for kind, waiting in self._waiting.items():
            if not waiting:
                continue
            sites = [site for site in self._sites if site.kind == kind]
            free = [site for site in sites if site.is_ready and (kind in SHARED or not site.running)]
            if idle := next((site for site in free if not site.running), None):
                return kind, idle
            # How long it would take as things are.
            left = sum(self._seconds(case) for case in waiting)
            if kind in SHARED:
                left = max(self._seconds(waiting[0]), left / (4 * self._cores))
            if free:
                found.append((left / len(sites), kind, free[0]))
            elif self._may_start(kind, sites, left):
                found.append((left / (len(sites) + 1), kind, None))
        if not found:
            return None
        _, kind, site = max(found, key=lambda one: one[0])
        return kind, site

    def _may_start(self, kind: str, sites: list[Site], left: float) -> bool:
        if not self._apart:
            # They would want the same ports.
            return not self._sites
        # Behind a slash stands what they need in common: a function app costs more than it would save.
        is_divisible = kind not in SHARED and "/" not in kind
        starting = sum(not site.is_ready for site in sites)
        return not sites or (is_divisible and left / len(sites) > FURTHER_S and len(self._waiting[kind]) > starting)
