#!/usr/bin/env python3
"""Runs the interop cases: public packages, unmodified, against real `fleetline` processes.

    jepsen/interop/run.py                     every case
    jepsen/interop/run.py --only node.ws      cases whose name contains this (a glob works too; may be given often)
    jepsen/interop/run.py --part amqp         one part; all parts together are every case
    jepsen/interop/run.py --tier test         exactly the cases of one tier (`harness/tiers.py`); may be repeated
    jepsen/interop/run.py --list              names, the hub that they need, their part and their tier
    jepsen/interop/run.py --rust              with the cases that need Rust packages, which take minutes to build
    jepsen/interop/run.py --write-page        writes what the compatibility page says of these packages, runs nothing

Hubs stand side by side, each in a network of its own (`harness/site.py`), and have as many cases at a time as keep the
processors busy (`harness/schedule.py`). Cases that break what they share have a hub for themselves. A case is a process
of its own, or has one that others left clean (`harness/interpreters.py`). It ends with 0, or says why not on its last
line `REASON …`. Output of a case is in `target/interop/logs/NAME.log`, nodes' logs in `target/interop/run/KIND`.

Ends with 1 when a case failed, 2 when a hub could not be started. Standard library only.
"""

import argparse
import contextlib
import fcntl
import fnmatch
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from typing import IO

# The source tree stays as it is.
sys.dont_write_bytecode = True
sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), os.pardir, os.pardir, ".ci"))

from harness import balancer, compatibility, namespace, planned, tiers  # noqa: E402
from harness.catalog import BALANCED, DOTNET, GO, HERE, HOME, PARTS, ROOT, Case, all_cases, first_tier_cases  # noqa: E402
from harness.schedule import Load, Schedule  # noqa: E402
from harness.site import Over, Ready, Result, environment  # noqa: E402
from results import FAILED, PASSED, SKIPPED, Outcome, report  # noqa: E402

# What each case took the last time: the longest begin first.
SECONDS = os.path.join(HOME, "seconds.json")
# How each case of the last run has ended.
RESULTS = os.path.join(HOME, "results.json")


def build_rust(folder: str, program: str) -> str:
    """Builds a package that has its own dependencies, outside the workspace. Returns the path of its program."""
    manifest, target = os.path.join(HERE, folder, "Cargo.toml"), os.path.join(HOME, folder)
    subprocess.run(["cargo", "build", "--locked", "--manifest-path", manifest, "--target-dir", target], check=True)
    return os.path.join(target, "debug", program)


def reason_in(name: str) -> str | None:
    """The text of a file in which setup.sh says why something is missing."""
    with contextlib.suppress(OSError), open(os.path.join(HOME, name), encoding="utf-8") as file:
        return file.read().strip()
    return None


def why_missing(program: str, language: str) -> str | None:
    """Why the program with the cases in this language wasn't built, if it wasn't."""
    return None if os.path.exists(program) else reason_in(f"{language}/missing") or "setup.sh hasn't built them"


def page_is_current(cases: list[Case], write: bool) -> bool:
    """Whether `docs/reference/compatibility.md` says what these cases show; with `write` it does so afterwards."""
    with open(compatibility.PAGE, encoding="utf-8") as file:
        page = file.read()
    wanted = compatibility.written(page, cases)
    if write and wanted != page:
        with open(compatibility.PAGE, "w", encoding="utf-8") as file:
            file.write(wanted)
        print(os.path.relpath(compatibility.PAGE))
    return write or wanted == page


def chosen(cases: list[Case], only: list[str], skip: list[str], parts: list[str], in_tiers: list[str]) -> list[Case]:
    def fits(name: str, patterns: list[str]) -> bool:
        return any(fnmatch.fnmatch(name, f"*{pattern}*") for pattern in patterns)

    return [
        case
        for case in cases
        if (not only or fits(case.name, only))
        and not fits(case.name, skip)
        and (not parts or case.part in parts)
        and (not in_tiers or case.tier in in_tiers)
    ]


def alone() -> IO[str]:
    """Holds the folder until this process ends: a second run would remove the data of the first under it."""
    lock = open(os.path.join(HOME, "lock"), "w", encoding="ascii")
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        print("waiting for another run to end", file=sys.stderr)
        fcntl.flock(lock, fcntl.LOCK_EX)
    return lock


def keep_data_out_of_tmp() -> None:
    """Functions of a node that isn't root can't write to /tmp when its data lies there, and several cases need that."""
    link = os.path.join(HOME, "run")
    if os.geteuid() == 0 or not os.path.realpath(HOME).startswith(os.path.realpath("/tmp") + os.sep):
        return
    if os.path.islink(link):
        if os.path.isdir(link):
            return
        os.remove(link)
    shutil.rmtree(link, ignore_errors=True)
    os.symlink(tempfile.mkdtemp(prefix="fleetline-interop-", dir="/var/tmp"), link)


def known_seconds() -> dict[str, float]:
    with contextlib.suppress(OSError, ValueError):
        with open(SECONDS, encoding="utf-8") as file:
            return dict(json.load(file))
    return {}


def outcome_of(result: Result) -> Outcome:
    if result.skipped:
        return Outcome(SKIPPED, result.case.name, result.skipped)
    return Outcome(FAILED if result.reason else PASSED, result.case.name, result.reason or "")


def run(cases: list[Case], binary: str, apart: bool, outcomes: list[Outcome]) -> int:
    """Runs them, prints a line for each and adds it to `outcomes`. Gives the exit code."""
    known, results, used = known_seconds(), [], 0.0
    begun, load = time.monotonic(), Load()
    schedule = Schedule(cases, binary, apart, known)
    try:
        for site, told in schedule.results():
            match told:
                case Ready():
                    print(f"-- {site.name}: a hub, ready after {told.seconds:.1f} s", flush=True)
                case Over() if told.failure:
                    print(f"the hub ({site.name}) failed: {told.failure}", file=sys.stderr)
                    outcomes.append(Outcome(FAILED, f"the hub {site.name}", told.failure))
                    left = {case.name for case in cases} - {result.case.name for result in results}
                    outcomes += [Outcome(SKIPPED, name, "a hub has failed") for name in sorted(left)]
                    return 2
                case Over():
                    used += told.cpu_s
                    print(f"-- {site.name}: over, cpu {told.cpu_s:.0f} s, of which nodes {told.nodes_cpu_s:.0f} s")
                case Result():
                    line = f"{told.case.name} ({told.seconds:.1f} s, cpu {told.cpu_s:.1f} s)"
                    outcomes.append(outcome := outcome_of(told))
                    word = {PASSED: "ok", FAILED: "FAIL", SKIPPED: "skipped"}[outcome.status]
                    print(f"{word} {line} {outcome.reason}".rstrip(), flush=True)
                    results.append(told)
    finally:
        schedule.close()
    known |= {result.case.name: round(result.seconds, 1) for result in results if result.reason is None}
    with open(SECONDS, "w", encoding="utf-8") as file:
        json.dump(known, file, indent=0, sort_keys=True)
    with open(RESULTS, "w", encoding="utf-8") as file:
        json.dump({one.case.name: one.reason or outcome_of(one).status for one in results}, file, indent=0, sort_keys=True)
    failed = sum(result.reason is not None for result in results)
    print(f"{time.monotonic() - begun:.0f} s, cpu {used:.0f} s; the machine was {load.busy():.0%} busy")
    return 1 if failed else 0


def main() -> int:
    arguments = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    arguments.add_argument(
        "--only", action="append", default=[], metavar="PATTERN", help="run cases that contain this"
    )
    arguments.add_argument("--skip", action="append", default=[], metavar="PATTERN", help="leave these out")
    arguments.add_argument("--part", action="append", default=[], choices=PARTS, help="run this part")
    arguments.add_argument("--tier", action="append", default=[], choices=tiers.NAMES, help="run this tier")
    arguments.add_argument("--list", action="store_true", help="print names, kinds, parts and tiers, run nothing")
    arguments.add_argument("--write-page", action="store_true", help="write the compatibility page, run nothing")
    arguments.add_argument("--rust", action="store_true", help="with the cases in Rust; builds them first")
    arguments.add_argument("--no-setup", action="store_true", help="packages are installed already")
    arguments.add_argument("--binary", default=os.path.join(ROOT, "target", "debug", "fleetline"))
    arguments.add_argument(
        "--shared-network", action="store_true", help="use this machine's ports 8883 and 443"
    )
    options = arguments.parse_args()
    only_dotnet = options.part == ["dotnet"] and not options.write_page
    last_tier = max(options.tier or tiers.NAMES, key=tiers.NAMES.index)
    if options.write_page and last_tier == "test":
        arguments.error("the page needs the cases of all tiers")
    if not options.no_setup:
        subprocess.run([os.path.join(HERE, "setup.sh"), last_tier], check=True)
    lacks_go, lacks_dotnet = why_missing(GO, "go"), why_missing(DOTNET, "dotnet")
    lacks_haproxy = None if balancer.PROGRAM.exists() else reason_in("haproxy/missing") or "HAProxy is missing"
    incomplete = (lacks_go and f"no cases in Go: {lacks_go}") or (lacks_dotnet and f"no cases in C#: {lacks_dotnet}")
    if incomplete and options.write_page:
        sys.exit(f"the page needs all cases, but there are {incomplete}")
    # These programs list their cases themselves, so one line stands for all cases of a program that isn't there.
    absent = {
        "events.go.*": lacks_go,
        "kafka.go.*": lacks_go,
        "fault.go.*": lacks_go,
        "functions.custom.*": lacks_go,
        "events.rust.*": None if options.rust else "it runs only with --rust",
        "dotnet.*": lacks_dotnet,
        f"{BALANCED}*": lacks_haproxy,
    }
    programs = [] if lacks_dotnet else [DOTNET]
    if last_tier == "test":
        every = first_tier_cases(environment())
        tiers.check_first_tier([case.name for case in every])
    elif only_dotnet and lacks_dotnet:
        every = []
    else:
        programs += [*([] if lacks_go else [GO]), *([build_rust("rust", "interop-events")] if options.rust else [])]
        every = all_cases(environment(), programs)
        every += planned.repeated(every)
        every += [] if lacks_haproxy else balancer.repeated(every)
        tiers.check([case.name for case in every], [name for name, reason in absent.items() if reason])
    ignores_page = only_dotnet or last_tier == "test"
    is_current = ignores_page or bool(incomplete) or page_is_current(every, options.write_page)
    if options.write_page:
        return 0
    cases = chosen(every, options.only, options.skip, options.part, options.tier)
    # The function apps of these cases need a compiler.
    if lacks_dotnet:
        cases = [case for case in cases if case.part != "dotnet"]
    if lacks_go:
        cases = [case for case in cases if not (case.name.startswith("functions.") and ".custom." in case.name)]
    if options.list:
        print("\n".join(f"{case.name}  {case.kind}  {case.part}  {case.tier}" for case in cases))
        return 0
    outcomes = [
        Outcome(SKIPPED, name, reason)
        for name, reason in absent.items()
        if reason and chosen([Case(name, "", "")], options.only, options.skip, options.part, options.tier)
    ]
    if not cases and not outcomes:
        print("no case fits", file=sys.stderr)
        return 2
    if not cases:
        report(outcomes)
        return 0
    if options.rust and any(os.path.basename(case.file) == "topics_quic.py" for case in cases):
        os.environ["INTEROP_QUIC_RUST"] = build_rust("quic/rust", "interop-quic")
    os.makedirs(os.path.join(HOME, "logs"), exist_ok=True)
    with alone():
        keep_data_out_of_tmp()
        apart = not options.shared_network and namespace.is_allowed()
        if not apart and not options.shared_network and (problem := namespace.shared_ports_problem()):
            outcomes.append(Outcome(SKIPPED, f"all {len(cases)} interop cases", problem))
            cases = []
        elif not apart:
            print("one hub at a time, on ports 8883 and 443 of this machine", file=sys.stderr)
        code = run(cases, options.binary, apart, outcomes)
    # Who tries single cases isn't done yet.
    if not options.only and not ignores_page and incomplete:
        outcomes.append(Outcome(SKIPPED, "compatibility tables", incomplete))
    elif not options.only and not is_current:
        outcomes.append(Outcome(FAILED, "compatibility tables", "jepsen/interop/run.py --write-page renews them"))
        code = code or 1
    report(outcomes)
    return code


if __name__ == "__main__":
    sys.exit(main())
