#!/usr/bin/env python3
"""Runs the interop cases of the last release, unchanged, against today's binary.

    jepsen/interop/released.py                     all cases
    jepsen/interop/released.py --quick             a few cheap cases for each main interface
    jepsen/interop/released.py --only workflows    --only, --skip and --tier work as in run.py

The release's source tree is taken from git into `target/released`, and its own `setup.sh` and `run.py` run there.
The logs are in `target/interop` of that tree. `differences.toml` lists the cases that must fail, and says why.

Exits with 1 when a case has failed. Standard library only.
"""

import argparse
import fcntl
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Callable
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
TARGET = ROOT / "target"
TREE = TARGET / "released"
DIFFERENCES = HERE / "differences.toml"
# How the names in that file begin that belong to `released_manual.py`, and those of edited files of the harness.
MANUAL, EDIT = "manual: ", "edit: "

# The source tree stays as it is.
sys.dont_write_bytecode = True
sys.path.append(str(ROOT / ".ci"))

import results  # noqa: E402
from harness import installation, tiers  # noqa: E402
from results import FAILED, PASSED, SKIPPED, Outcome  # noqa: E402

# The cases of --quick, by file. They replace the release's tier `test`, so they may need only that tier's packages.
QUICK = {
    "python/device.py": (
        "python.mqtt.send_message_properties",
        "python.mqtt.commands",
        "python.mqtt.methods",
        "python.mqtt.twin",
        "python.mqtt.desired_changes",
        "python.mqtt.blob_upload",
    ),
    "node/service.js": (
        "service.node.devices",
        "service.node.etags",
        "service.node.bulk",
        "service.node.twins",
        "service.node.query",
    ),
    "python/events.py": ("events.python.tcp.layout",),
    "python/https.py": ("https.send_batch", "https.commands", "https.refused"),
    "python/manual.py": ("manual.readme", "manual.getting_started"),
    "python/routing_copies.py": ("routing.copies.built_in",),
    "node/kafka.js": ("kafka.node.telemetry", "kafka.node.admin.producer.groups"),
    "python/topics.py": (
        "topics.paho.qos",
        "topics.paho.retained",
        "topics.paho.properties",
        "topics.paho.operator",
    ),
    "functions/cases.js": ("functions.python.telemetry",),
    "python/workflow_hub.py": ("workflows.hub.overheat", "workflows.hub.changes"),
}


class Difference(NamedTuple):
    """A permitted failure: a part of its message, and the title of its upgrade step in the changelog."""

    fails_with: str
    upgrade_step: str
    # For an edit of the harness: the text that replaces `fails_with` in the file.
    replacement: str = ""


def last_release() -> tuple[str, str]:
    """The version and the commit of the last release."""
    table = (ROOT / "packaging/releases/README.md").read_text(encoding="utf-8")
    return re.findall(r"(?m)^\| `([\d.]+)` \| `([0-9a-f]+)` \|", table)[-1]


def differences() -> dict[str, Difference]:
    """The permitted differences, by the name of their case."""
    listed = tomllib.loads(DIFFERENCES.read_text(encoding="utf-8"))
    return {name: Difference(**fields) for name, fields in listed.items()}


def compare(outcomes: list[Outcome], listed: dict[str, Difference], is_chosen: Callable[[str], bool]) -> list[Outcome]:
    """Accepts the listed failures. A listed case that passes, fails in another way or doesn't exist is a failure."""

    def compared(outcome: Outcome) -> Outcome:
        difference = listed.get(outcome.name)
        if difference is None or outcome.status == SKIPPED:
            return outcome
        if outcome.status == PASSED:
            return Outcome(FAILED, outcome.name, f"it passes: remove it from {DIFFERENCES.name}")
        if difference.fails_with in outcome.reason:
            return Outcome(SKIPPED, outcome.name, f"see the upgrade step '{difference.upgrade_step}'")
        return Outcome(FAILED, outcome.name, f"{DIFFERENCES.name} lists another failure: {outcome.reason}")

    # One outcome with a pattern stands for all cases of a program that isn't built.
    missing = [name for name in filter(is_chosen, listed) if not any(fnmatchcase(name, one.name) for one in outcomes)]
    unknown = f"{DIFFERENCES.name} lists it, but no such case has failed"
    return [*map(compared, outcomes), *(Outcome(FAILED, name, unknown) for name in missing)]


def lacks(commit: str) -> str | None:
    """Why git can't show this commit, if it can't."""
    if subprocess.run(["git", "cat-file", "-e", commit], cwd=ROOT, capture_output=True, check=False).returncode:
        return f"git lacks the commit {commit}; in a shallow clone, run `git fetch --unshallow`"
    return None


def extract(commit: str) -> None:
    """Puts a commit's files into `TREE`, unless they are there."""
    stamp = TREE / ".commit"
    edits = {name.removeprefix(EDIT): edit for name, edit in differences().items() if name.startswith(EDIT)}
    # The tree also holds virtual environments, and a release's script would reuse those of another Python.
    made_of = f"{commit} {platform.python_version()} {edits}"
    if stamp.exists() and stamp.read_text(encoding="ascii") == made_of:
        return
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
    shutil.rmtree(TREE, ignore_errors=True)
    TREE.mkdir()
    subprocess.run(["tar", "--extract", "--no-same-owner"], cwd=TREE, input=archive, check=True)
    for name, edit in edits.items():
        file = TREE / "jepsen/interop" / name
        file.write_text(file.read_text(encoding="utf-8").replace(edit.fails_with, edit.replacement), encoding="utf-8")
    stamp.write_text(made_of, encoding="ascii")


class Run:
    """The cases of the release that the options choose."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.interop = TREE / "jepsen/interop"

    def is_chosen(self, name: str) -> bool:
        """Whether the options choose a case with this name, apart from its tier."""

        def fits(patterns: list[str]) -> bool:
            return any(fnmatchcase(name, f"*{pattern}*") for pattern in patterns)

        is_quick = any(name in names for names in QUICK.values())
        if name.startswith((MANUAL, EDIT)) or (self.options.quick and not is_quick):
            return False
        return (not self.options.only or fits(self.options.only)) and not fits(self.options.skip)

    def outcomes(self, commit: str) -> list[Outcome]:
        """Prepares the release's tree, and runs the cases."""
        if reason := lacks(commit):
            return [Outcome(SKIPPED, "all interop cases", reason)]
        extract(commit)
        if not self._install():
            return [Outcome(FAILED, "all interop cases", "setup.sh has failed")]
        # Only the release's runner knows the tier of a case.
        is_expected = (lambda _: False) if self.options.tier else self.is_chosen
        return compare(self._run(), differences(), is_expected)

    def _install(self) -> bool:
        needs_all = not self.options.tier or "release" in self.options.tier
        tier = "test" if self.options.quick else "release" if needs_all else "all"

        def set_up(folder: Path) -> bool:
            return self.options.no_setup or subprocess.run([folder / "setup.sh", tier], check=False).returncode == 0

        if not set_up(HERE):
            return False
        pins = installation.wanted_pins((self.interop / "setup.sh").read_text(encoding="utf-8"), self.options.quick)
        installation.share(TARGET, TREE / "target", pins)
        is_installed = set_up(self.interop)
        installation.use_todays_workers(TARGET, TREE / "target")
        installation.share_durations(TARGET, TREE / "target")
        return is_installed

    def _command(self) -> list[str]:
        arguments = ["--no-setup", f"--binary={self.options.binary.absolute()}"]
        for option in ("only", "skip", "tier"):
            arguments += [f"--{option}={value}" for value in getattr(self.options, option)]
        if self.options.quick:
            # For the tier `test`, the runner loads only the listed files, and refuses a name that they lack.
            program = f"import run; run.tiers.TEST = {QUICK!r}; raise SystemExit(run.main())"
            return ["-c", program, "--tier=test", *arguments]
        has_rust = self.is_chosen("events.rust.*") and (not self.options.tier or "release" in self.options.tier)
        return ["run.py", *arguments, *(["--rust"] if has_rust and not self.options.no_setup else [])]

    def _run(self) -> list[Outcome]:
        with tempfile.NamedTemporaryFile() as file:
            variables = {results.VARIABLE: file.name, "FLEETLINE_FUNCTIONS_CACHE": str(TARGET / "interop/compiled")}
            command = [sys.executable, "-B", *self._command()]
            code = subprocess.run(command, cwd=self.interop, env=os.environ | variables, check=False).returncode
            outcomes = results.read(Path(file.name))
        if code != 0 and not any(outcome.status == FAILED for outcome in outcomes):
            outcomes.append(Outcome(FAILED, "run.py", f"exit code {code}"))
        return outcomes


def report(version: str, outcomes: list[Outcome]) -> int:
    """Reports the outcomes under the release's version, and returns the exit code."""
    results.report([outcome._replace(name=f"{version}: {outcome.name}") for outcome in outcomes])
    return int(any(outcome.status == FAILED for outcome in outcomes))


def parse_options() -> argparse.Namespace:
    """The command line."""
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    selection = parser.add_mutually_exclusive_group()
    selection.add_argument("--quick", action="store_true", help="run only the quick selection")
    selection.add_argument("--tier", action="append", default=[], choices=tiers.NAMES, help="run this tier")
    parser.add_argument("--binary", type=Path, default=TARGET / "debug/fleetline", metavar="FILE")
    parser.add_argument("--only", action="append", default=[], metavar="PATTERN", help="run cases that contain this")
    parser.add_argument("--skip", action="append", default=[], metavar="PATTERN", help="leave these out")
    parser.add_argument("--no-setup", action="store_true", help="install nothing, and use today's compiled cases")
    options = parser.parse_args()
    if not options.binary.is_file():
        parser.error(f"{options.binary} doesn't exist: build it, or pass --binary")
    return options


def main() -> int:
    options = parse_options()
    version, commit = last_release()
    TARGET.mkdir(exist_ok=True)
    with (TARGET / "released.lock").open("w", encoding="ascii") as lock:
        # A second run would replace the shared folders of the first.
        fcntl.flock(lock, fcntl.LOCK_EX)
        print(f"== the interop cases of {version}", flush=True)
        return report(version, Run(options).outcomes(commit))


if __name__ == "__main__":
    sys.exit(main())
