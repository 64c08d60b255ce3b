#!/usr/bin/env python3
"""Runs the interop cases of earlier releases, unchanged, against today's binary.

    jepsen/interop/released.py 0.3.0 0.4.0               all cases of these releases
    jepsen/interop/released.py 0.4.0 --quick             a few cheap cases for each main interface
    jepsen/interop/released.py 0.3.0 --only workflows    --only and --skip work as in run.py

A release's source tree is taken from git into `target/released/VERSION`, and its own `setup.sh` and `run.py` run there.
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
DIFFERENCES = HERE / "differences.toml"

# The source tree stays as it is.
sys.dont_write_bytecode = True
sys.path.append(str(ROOT / ".ci"))

import results  # noqa: E402
from harness import installation  # noqa: E402
from results import FAILED, PASSED, SKIPPED, Outcome  # noqa: E402

# The cases of --quick, by file. They replace the release's tier `test`, so they may need only that tier's packages.
QUICK = {
    "0.4.0": {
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
    },
}

# Pairs of cases that fail on a shared hub, even with the release's own binary. The second case gets a separate run.
CONFLICTS = {
    # The first case leaves a stored client "ann", and the second case needs that name for a client of the service.
    "0.4.0": [("topics.auth_service.logins", "topics.auth_service.reconnects")],
}

HANDLER_ORDER = (HERE / "python/kit_handler_order.py").read_text(encoding="ascii")
# What a release's setup and harness need for today's Python: a file, a text in it, and the new text. Never for a case.
REPLACEMENTS = (
    # The older version has no wheel for Python 3.15.
    ("setup.sh", "confluent-kafka==2.16.1", "confluent-kafka==2.16.2"),
    # See `pidfd_open` in today's file.
    ("harness/warm.py", "os.pidfd_open(pid)", '__import__("ctypes").CDLL(None).syscall(434, pid, 0)'),
    ("python/kit_device.py", "\nTRANSPORTS = ", f"\n{HANDLER_ORDER}\nTRANSPORTS = "),
)


class Difference(NamedTuple):
    """Why a case of a release fails today, and a part of its failure message."""

    reason: str
    fails_with: str


def commits() -> dict[str, str]:
    """The commit of each release."""
    table = (ROOT / "packaging/releases/README.md").read_text(encoding="utf-8")
    return dict(re.findall(r"(?m)^\| `([\d.]+)` \| `([0-9a-f]+)` \|", table))


def differences() -> dict[str, dict[str, Difference]]:
    """The listed cases of each release."""
    listed = tomllib.loads(DIFFERENCES.read_text(encoding="utf-8"))
    return {
        release: {name: Difference(**fields) for name, fields in cases.items()} for release, cases in listed.items()
    }


def compare(outcomes: list[Outcome], listed: dict[str, Difference], is_chosen: Callable[[str], bool]) -> list[Outcome]:
    """Accepts the listed failures. A listed case that passes, fails in another way or doesn't exist is a failure."""

    def compared(outcome: Outcome) -> Outcome:
        difference = listed.get(outcome.name)
        if difference is None or outcome.status == SKIPPED:
            return outcome
        if outcome.status == PASSED:
            return Outcome(FAILED, outcome.name, f"it passes: remove it from {DIFFERENCES.name}")
        if difference.fails_with in outcome.reason:
            return Outcome(SKIPPED, outcome.name, f"a listed difference: {difference.reason}")
        return Outcome(FAILED, outcome.name, f"{DIFFERENCES.name} lists another failure: {outcome.reason}")

    # One outcome with a pattern stands for all cases of a program that isn't built.
    missing = [name for name in filter(is_chosen, listed) if not any(fnmatchcase(name, one.name) for one in outcomes)]
    unknown = f"{DIFFERENCES.name} lists it, but the release has not run such a case"
    return [*map(compared, outcomes), *(Outcome(FAILED, name, unknown) for name in missing)]


def extract(commit: str, tree: Path) -> bool:
    """Puts a commit's files into `tree`, unless they are there. Returns False if git lacks the commit."""
    stamp = tree / ".commit"
    # The tree also holds virtual environments, and a release's script would reuse those of another Python.
    made_of = f"{commit} {platform.python_version()} {REPLACEMENTS}"
    if stamp.exists() and stamp.read_text(encoding="ascii") == made_of:
        return True
    if subprocess.run(["git", "cat-file", "-e", commit], cwd=ROOT, capture_output=True, check=False).returncode:
        return False
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
    shutil.rmtree(tree, ignore_errors=True)
    tree.mkdir()
    subprocess.run(["tar", "--extract", "--no-same-owner"], cwd=tree, input=archive, check=True)
    for name, old, new in REPLACEMENTS:
        file = tree / "jepsen/interop" / name
        file.write_text(file.read_text(encoding="utf-8").replace(old, new), encoding="utf-8")
    stamp.write_text(made_of, encoding="ascii")
    return True


class Run:
    """The cases of one release that the options choose."""

    def __init__(self, release: str, options: argparse.Namespace) -> None:
        self.release, self.options = release, options
        self.tree = TARGET / "released" / release
        self.interop = self.tree / "jepsen/interop"

    def is_chosen(self, name: str) -> bool:
        """Whether the options choose a case with this name."""

        def fits(patterns: list[str]) -> bool:
            return any(fnmatchcase(name, f"*{pattern}*") for pattern in patterns)

        if self.options.quick and not any(name in names for names in QUICK[self.release].values()):
            return False
        return (not self.options.only or fits(self.options.only)) and not fits(self.options.skip)

    def selections(self) -> list[list[str]]:
        """The arguments that select the cases, for each call of the release's runner."""
        separate = [pair[1] for pair in CONFLICTS.get(self.release, []) if all(map(self.is_chosen, pair))]
        others = [f"--only={pattern}" for pattern in self.options.only]
        others += [f"--skip={pattern}" for pattern in (*self.options.skip, *separate)]
        return [others, *([f"--only={name}"] for name in separate)]

    def outcomes(self) -> list[Outcome]:
        """Prepares the release's tree, and runs the cases."""
        commit = commits()[self.release]
        if not extract(commit, self.tree):
            reason = f"git lacks the commit {commit}; in a shallow clone, run `git fetch --unshallow`"
            return [Outcome(SKIPPED, "all interop cases", reason)]
        if not self._install():
            return [Outcome(FAILED, "all interop cases", "setup.sh has failed")]
        outcomes = [outcome for selection in self.selections() for outcome in self._run(selection)]
        return compare(outcomes, differences().get(self.release, {}), self.is_chosen)

    def _install(self) -> bool:
        # A release's script can't compile uamqp with today's tools, so it gets the wheel that today's script has made.
        links = [*os.environ.get("PIP_FIND_LINKS", "").split(), (TARGET / "interop/wheels").as_uri()]
        variables = os.environ | ({} if self.options.quick else {"PIP_FIND_LINKS": " ".join(links)})

        def set_up(folder: Path) -> bool:
            command = [folder / "setup.sh", "test" if self.options.quick else "release"]
            return self.options.no_setup or subprocess.run(command, env=variables, check=False).returncode == 0

        if not set_up(HERE):
            return False
        pins = installation.wanted_pins((self.interop / "setup.sh").read_text(encoding="utf-8"), self.options.quick)
        installation.share(TARGET, self.tree / "target", pins)
        is_installed = set_up(self.interop)
        installation.use_todays_workers(TARGET, self.tree / "target")
        installation.share_durations(TARGET, self.tree / "target")
        return is_installed

    def _command(self, selection: list[str]) -> list[str]:
        arguments = ["--no-setup", f"--binary={self.options.binary.absolute()}", *selection]
        if self.options.quick:
            # For the tier `test`, the runner loads only the listed files, and refuses a name that they lack.
            program = f"import run; run.tiers.TEST = {QUICK[self.release]!r}; raise SystemExit(run.main())"
            return ["-c", program, "--tier=test", *arguments]
        builds_rust = not self.options.no_setup and self.is_chosen("events.rust.*")
        return ["run.py", *arguments, *(["--rust"] if builds_rust else [])]

    def _run(self, selection: list[str]) -> list[Outcome]:
        with tempfile.NamedTemporaryFile() as file:
            variables = {results.VARIABLE: file.name, "FLEETLINE_FUNCTIONS_CACHE": str(TARGET / "interop/compiled")}
            command = [sys.executable, "-B", *self._command(selection)]
            code = subprocess.run(command, cwd=self.interop, env=os.environ | variables, check=False).returncode
            outcomes = results.read(Path(file.name))
        if code != 0 and not any(outcome.status == FAILED for outcome in outcomes):
            outcomes.append(Outcome(FAILED, "run.py", f"exit code {code}"))
        return outcomes


def parse_options() -> argparse.Namespace:
    """The command line."""
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("releases", nargs="+", choices=commits(), metavar="RELEASE", help="a version, such as 0.4.0")
    parser.add_argument("--quick", action="store_true", help="run only the quick selection")
    parser.add_argument("--binary", type=Path, default=TARGET / "debug/fleetline", metavar="FILE")
    parser.add_argument("--only", action="append", default=[], metavar="PATTERN", help="run cases that contain this")
    parser.add_argument("--skip", action="append", default=[], metavar="PATTERN", help="leave these out")
    parser.add_argument("--no-setup", action="store_true", help="install nothing, and use today's compiled cases")
    options = parser.parse_args()
    # The runners of 0.1.0 and 0.2.0 don't report their outcomes in a file.
    if unsupported := {"0.1.0", "0.2.0"}.intersection(options.releases):
        parser.error(f"the cases of {min(unsupported)} can't be run: the first supported release is 0.3.0")
    if options.quick and not QUICK.keys() >= set(options.releases):
        parser.error(f"--quick has a selection only for {', '.join(QUICK)}")
    if not options.binary.is_file():
        parser.error(f"{options.binary} doesn't exist: build it, or pass --binary")
    return options


def main() -> int:
    options = parse_options()
    outcomes: list[Outcome] = []
    (TARGET / "released").mkdir(parents=True, exist_ok=True)
    with (TARGET / "released/lock").open("w", encoding="ascii") as lock:
        # A second run would replace the shared folders of the first.
        fcntl.flock(lock, fcntl.LOCK_EX)
        for release in options.releases:
            print(f"== the interop cases of {release}", flush=True)
            outcomes += [one._replace(name=f"{release}: {one.name}") for one in Run(release, options).outcomes()]
    results.report(outcomes)
    return int(any(outcome.status == FAILED for outcome in outcomes))


if __name__ == "__main__":
    sys.exit(main())
