#!/usr/bin/env python3
"""Builds and runs Rust tests: run-tests.py [--tier TIER] [-p PACKAGE ...] [--only FOLDER ...] [TEXT ...]

Each test runs in a process of its own, in its package's folder, and its output is shown when it fails. A test that
exceeds `--limit` is stopped and named. The durations are recorded in target/test-times.json, and the next run starts
with the longest tests.

Property tests draw their cases from a seed that is derived from the commit, so each commit tries new cases and a run
can be repeated. `PROPTEST_RNG_SEED` overrides the seed. Exits with 1 when a test failed. Standard library only.
"""

import argparse
import hashlib
import json
import os
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

# The source tree stays as it is.
sys.dont_write_bytecode = True

import processes  # noqa: E402
import results  # noqa: E402
import rust_tests  # noqa: E402
import tiers  # noqa: E402
from results import FAILED, Outcome  # noqa: E402
from rust_tests import ROOT, Test  # noqa: E402

# Seconds that a test may take. The longest tests need a few minutes on a busy machine.
LIMIT_S = 1200
TIMES = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "test-times.json"


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--tier", action="append", default=[], choices=tiers.NAMES, help="tests of this tier")
    parser.add_argument("-p", "--package", action="append", default=[], metavar="NAME", help="tests of this package")
    parser.add_argument("--only", action="append", default=[], metavar="FOLDER", help="packages in this folder")
    parser.add_argument("--ignored", action="store_true", help="run the tests that are marked #[ignore]")
    parser.add_argument("--no-run", action="store_true", help="only build the tests")
    parser.add_argument("--verbose", action="store_true", help="show the output of tests that pass")
    parser.add_argument("--limit", type=float, default=LIMIT_S, metavar="SECONDS", help="time limit of each test")
    parser.add_argument("texts", nargs="*", metavar="TEXT", help="tests with this text in their name")
    return parser.parse_args()


def chosen_packages(options: argparse.Namespace, rules: tiers.Tiers) -> list[str]:
    """The packages that satisfy each kind of selection in the options."""
    return [
        name
        for folder, name in rust_tests.packages().items()
        if (not options.package or name in options.package)
        and (not options.only or any(Path(folder).is_relative_to(only) for only in options.only))
        and (not options.tier or any(folder in rules.folders(tier) for tier in options.tier))
    ]


def is_chosen(test: Test, options: argparse.Namespace, rules: tiers.Tiers) -> bool:
    if options.texts and not any(text in test.name for text in options.texts):
        return False
    if options.ignored:
        return test.ignored
    return not options.tier or (not test.ignored and rules.of(test) in options.tier)


def seed_of_commit() -> str:
    """A seed for property tests. It depends on the commit's content, so rewording a commit doesn't change it."""
    command = ["git", f"--git-dir={ROOT / '.git'}", "rev-parse", "HEAD^{tree}"]
    try:
        content = subprocess.run(command, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        # A source archive: these files differ from release to release.
        content = (ROOT / "Cargo.lock").read_bytes() + (ROOT / "CHANGELOG.md").read_bytes()
    return str(int.from_bytes(hashlib.sha256(content).digest()[:6]))


def read_times() -> dict[str, list[float]]:
    """The seconds and CPU seconds of each test's last run."""
    try:
        recorded = json.loads(TIMES.read_text(encoding="utf-8"))
        return {name: times for name, times in recorded.items() if isinstance(times, list)}
    except (OSError, ValueError):
        return {}


def run(tests: list[Test], options: argparse.Namespace) -> list[Outcome]:
    """Runs the tests, prints a line for each package, and records the durations."""
    seed = os.environ.get("PROPTEST_RNG_SEED") or seed_of_commit()
    print(f"running {len(tests)} tests; property tests use PROPTEST_RNG_SEED={seed}", flush=True)
    settings = processes.Settings({**os.environ, "PROPTEST_RNG_SEED": seed}, options.limit, options.ignored)
    times, outcomes = read_times(), list[Outcome]()
    # Tests below a second keep their order, so that packages finish one after another.
    tests = sorted(tests, key=lambda test: int(times.get(str(test), [0])[0]), reverse=True)
    total = Counter(test.folder for test in tests)
    done, failed = Counter[str](), Counter[str]()
    for outcome, output, seconds, cpu_seconds in processes.run(tests, settings):
        outcomes.append(outcome)
        times[outcome.name] = [round(seconds, 2), round(cpu_seconds, 2)]
        if outcome.status == FAILED or options.verbose:
            print(f"---- {outcome.name}: {outcome.status} after {seconds:.1f} s\n{output}", flush=True)
        folder = outcome.name.split()[0]
        done[folder] += 1
        failed[folder] += outcome.status == FAILED
        if done[folder] == total[folder]:
            print(f"{folder}: {failed[folder]} of {total[folder]} tests failed" if failed[folder] else f"{folder}: ok")
    TIMES.parent.mkdir(exist_ok=True)
    TIMES.write_text(json.dumps(times, indent=0, sort_keys=True), encoding="utf-8")
    if failed.total():
        print(f"to repeat this run, set PROPTEST_RNG_SEED={seed}")
    return outcomes


def main() -> int:
    options, rules = parse_options(), tiers.Tiers()
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda received, _: sys.exit(128 + received))
    packages = chosen_packages(options, rules)
    programs = rust_tests.build(packages) if packages else []
    if options.no_run:
        return 0
    tests = [test for program in sorted(programs) for test in rust_tests.listed(*program)]
    outcomes = [Outcome(FAILED, tiers.FILE, fault) for fault in rules.check_tests(tests)] if options.tier else []
    if chosen := [test for test in tests if is_chosen(test, options, rules)]:
        outcomes += run(chosen, options)
    else:
        outcomes.append(Outcome(FAILED, "run-tests.py", "no test matches"))
    results.report(outcomes)
    return int(any(one.status == FAILED for one in outcomes))


if __name__ == "__main__":
    sys.exit(main())
