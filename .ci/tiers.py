#!/usr/bin/env python3
"""Reads tiers.toml, which assigns each Rust test to a tier. As a program, it checks that no test is left out.

The program checks the packages and the test scripts. Rules for single tests need the compiled programs, so
run-tests.py checks them. The interop cases have their own tiers and their own check, in jepsen/interop.
"""

import re
import subprocess
import sys
import tomllib
from collections.abc import Iterable
from fnmatch import fnmatchcase
from pathlib import Path

# The source tree stays as it is.
sys.dont_write_bytecode = True

import rust_tests  # noqa: E402
from rust_tests import ROOT, Test  # noqa: E402

NAMES = ("test", "all", "release")
FILE = ".ci/tiers.toml"
# Files that are tests, and that neither cargo nor the interop runner finds by itself.
SCRIPT = re.compile(r"(^|/)test_[^/]*\.py$|/tests/(.*/)?run\.sh$|^packaging/prove/[^/]*\.(sh|py)$")


class Tiers:
    """The rules of tiers.toml."""

    def __init__(self) -> None:
        rules = tomllib.loads((ROOT / FILE).read_text(encoding="utf-8"))
        self._packages = [(folder, tier) for tier, folders in rules["packages"].items() for folder in folders]
        self._tests = [(pattern, tier) for tier, patterns in rules["tests"].items() for pattern in patterns]
        self._ignored: dict[str, str] = rules["ignored"]
        self._by_hand: dict[str, str] = rules["by-hand"]

    def folders(self, tier: str) -> set[str]:
        """The packages that have tests in a tier."""
        return {rule.split()[0] for rule, named in self._packages + self._tests if named == tier}

    def of(self, test: Test) -> str | None:
        """The tier of a test that is not ignored. The longest matching rule for tests overrides its package's tier."""
        moved = [(len(pattern), tier) for pattern, tier in self._tests if fnmatchcase(str(test), pattern)]
        return max(moved)[1] if moved else dict(self._packages).get(test.folder)

    def check_tests(self, tests: list[Test]) -> list[str]:
        """Finds ignored tests that nothing starts, and unused rules. `tests` has all tests of some packages."""
        folders = {test.folder for test in tests}
        unused = (
            pattern
            for pattern in [*(pattern for pattern, _ in self._tests), *self._ignored]
            if pattern.split()[0] in folders and not any(fnmatchcase(str(test), pattern) for test in tests)
        )
        never_run = (
            test
            for test in tests
            if test.ignored and not any(fnmatchcase(str(test), pattern) for pattern in self._ignored)
        )
        return [
            *(f'the rule "{pattern}" matches no test' for pattern in unused),
            *(f"{test} is ignored, and [ignored] doesn't say what starts it" for test in never_run),
        ]

    def check_packages(self, folders: Iterable[str]) -> list[str]:
        """Finds packages that don't have exactly one tier, and rules for unknown packages or tiers."""
        known, named = set(folders), [folder for folder, _ in self._packages]
        rules = self._packages + self._tests
        in_rules = {rule.split()[0] for rule in [*(rule for rule, _ in rules), *self._ignored]}
        return [
            *(f"{folder} must be in [packages] exactly once" for folder in sorted(known) if named.count(folder) != 1),
            *(f"{folder} is not a package with tests" for folder in sorted(in_rules - known)),
            *(f'"{tier}" is not a tier' for tier in sorted({tier for _, tier in rules} - set(NAMES))),
        ]

    def check_scripts(self, files: list[str]) -> list[str]:
        """Finds test scripts that .ci/test doesn't start, directly or through other scripts."""
        scripts = {path for path in files if SCRIPT.search(path)}
        reached = _reachable([".ci/test", *scripts.intersection(self._by_hand)], scripts, files)
        return [
            *(f"no tier runs {path}" for path in sorted(scripts - reached)),
            *(f"{path} is not a test script" for path in sorted(self._by_hand.keys() - scripts)),
        ]


def _uses(caller: Path, code: str, path: str) -> bool:
    """Whether a Python script imports the file, or a shell script names it by its path, a glob or its own folder."""
    called = Path(path)
    is_neighbor = called.parent == caller.parent
    if caller.suffix == ".py":
        return is_neighbor and bool(re.search(rf"(?m)^(from|import) {re.escape(called.stem)}\b", code))
    globs = re.findall(r"[\w./-]+/test_\*\.py", code)
    return path in code or any(fnmatchcase(path, glob) for glob in globs) or (is_neighbor and f"/{called.name}" in code)


def _reachable(starts: list[str], scripts: set[str], files: list[str]) -> set[str]:
    """The scripts that `starts` use, directly or not. Comments don't count."""
    candidates = scripts | {path for path in files if path.endswith(".sh")}
    reached, waiting = set(starts), list(starts)
    while waiting:
        caller = Path(waiting.pop())
        code = re.sub(r"(?m)^\s*#.*", "", (ROOT / caller).read_text(encoding="utf-8"))
        found = [path for path in candidates - reached if _uses(caller, code, path)]
        reached.update(found)
        waiting += found
    return reached


def main() -> int:
    tiers = Tiers()
    files = subprocess.run([ROOT / ".ci/files"], check=True, stdout=subprocess.PIPE, text=True).stdout.splitlines()
    faults = tiers.check_packages(rust_tests.packages()) + tiers.check_scripts(files)
    for fault in faults:
        print(f"{FILE}: {fault}", file=sys.stderr)
    return int(bool(faults))


if __name__ == "__main__":
    sys.exit(main())
