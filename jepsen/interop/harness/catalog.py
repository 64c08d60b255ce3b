"""Which cases there are, and the parts that they are run in.

Used by `run.py`. Files list their cases themselves: names are made in loops. Each case belongs to the first part of
`PARTS` that has the beginning of its name, so that all parts together are all cases.
"""

import concurrent.futures
import os
import subprocess
from typing import NamedTuple

from . import tiers

HARNESS = os.path.dirname(os.path.abspath(__file__))
HERE = os.path.dirname(HARNESS)
ROOT = os.path.dirname(os.path.dirname(HERE))
HOME = os.path.join(ROOT, "target", "interop")
PYTHON = os.path.join(HOME, "venv", "bin", "python")
REALTIME_PYTHON = os.path.join(HOME, "realtime-venv", "bin", "python")
# What `setup.sh` has made of the cases in Java, Go and C#.
JAVA = os.path.join(HOME, "java")
GO = os.path.join(HOME, "go", "interop")
DOTNET = os.path.join(HOME, "dotnet", "built", "interop")
# Folders with cases, and the Python that runs theirs.
FOLDERS = {
    "python": PYTHON,
    "node": None,
    "java/cases": None,
    "realtime": REALTIME_PYTHON,
    "functions": None,
    "browser": None,
}
# The compiler of the JVM for long runs would take longer than the cases do.
JAVA_OPTIONS = (
    "-XX:TieredStopAtLevel=1",
    "-XX:+UseSerialGC",
    "-Xmx1g",
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
)
# The prefix of a case that runs again behind a load balancer (`balancer.py`).
BALANCED = "cluster.balanced."
# The suffix of a case that runs again with a planned stop instead of a crash (`planned.py`).
PLANNED = ".with_sigterm"
# A word at the beginning of a name may stand in several parts; the first that fits has the case.
PARTS = {
    "dotnet": ("dotnet.", "functions.dotnet.", "functions.cluster.dotnet.", "functions.bindings.dotnet."),
    "cluster": ("cluster.", "functions.cluster.", "realtime.cluster."),
    "faults": ("fault.",),
    "amqp": ("node.amqp", "raw.amqp.", "service.amqp.", "uamqp."),
    "devices": ("python.", "node.", "java.", "raw.", "https.", "mosquitto.", "provisioning."),
    "service": ("service.",),
    "events": ("events.", "kafka."),
    "stored": ("stored.",),
    "routing": ("routing.",),
    "workflows": ("workflows.",),
    "topics": ("topics.",),
    "realtime": ("realtime.",),
    "functions": ("functions.",),
    "browser": ("browser.", "manual."),
}


class Case(NamedTuple):
    """A case, the kind of hub that it needs, and the file that it is in."""

    name: str
    kind: str
    file: str

    @property
    def name_in_file(self) -> str:
        """The name under which its file has registered it."""
        return self.name.removeprefix(BALANCED).removesuffix(PLANNED)

    @property
    def part(self) -> str:
        """The part that it belongs to."""
        for part, beginnings in PARTS.items():
            if self.name.startswith(beginnings):
                return part
        raise ValueError(f"{self.name} belongs to no part: see PARTS of harness/catalog.py")

    @property
    def tier(self) -> str:
        """The tier that runs it."""
        return tiers.tier_of(self.name)


def folder_of(file: str) -> str:
    return os.path.basename(os.path.dirname(file))


def program_of(file: str) -> str | None:
    """What runs a file with cases; none when it is a program itself."""
    if file.endswith(".py"):
        return FOLDERS[folder_of(file)]
    return {".js": "node", ".java": "java"}.get(os.path.splitext(file)[1])


def warm(program: str) -> list[str]:
    """What starts a process that has one case after the other, or several."""
    if program == "java":
        places = os.pathsep.join(os.path.join(JAVA, name) for name in ("classes", "lib/*"))
        return ["java", *JAVA_OPTIONS, "-cp", places, "cases.Runner"]
    return [program, os.path.join(HARNESS, "warm.js" if program == "node" else "warm.py")]


def case_files() -> list[str]:
    """Every file with cases."""
    return [
        os.path.join(HERE, folder, name)
        for folder in FOLDERS
        for name in sorted(os.listdir(os.path.join(HERE, folder)))
        if name.endswith((".py", ".js", ".java")) and not name.startswith("kit")
    ]


def _listed(environment: dict[str, str], command: list[str], *file: str) -> list[Case]:
    done = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    if done.returncode != 0:
        raise SystemExit(f"{' '.join(command[:3])}: {done.stderr}")
    return [Case(*line.split(), *file) for line in done.stdout.splitlines()]


def cases_of(environment: dict[str, str], programs: list[str]) -> list[Case]:
    """The cases of compiled programs."""
    return [case for program in programs for case in _listed(environment, [program, "--list"], program)]


def _cases_in(environment: dict[str, str], files: list[str]) -> list[Case]:
    by_program: dict[str, list[str]] = {}
    for file in files:
        by_program.setdefault(program_of(file) or file, []).append(file)

    def listed_by(program: str) -> list[Case]:
        return _listed(environment, [*warm(program), "--list", *by_program[program]])

    with concurrent.futures.ThreadPoolExecutor() as pool:
        return [case for cases in pool.map(listed_by, by_program) for case in cases]


def first_tier_cases(environment: dict[str, str]) -> list[Case]:
    """The cases of the tier `test`. Only their files are loaded, because the others import packages of later tiers."""
    found = _cases_in(environment, [os.path.join(HERE, file) for file in tiers.TEST])
    return [case for case in found if case.tier == "test"]


def all_cases(environment: dict[str, str], programs: list[str]) -> list[Case]:
    """Every case, as the files themselves list them, and those of further programs."""
    found = _cases_in(environment, case_files()) + cases_of(environment, programs)
    empty = set(PARTS) - {case.part for case in found}
    if empty:
        raise SystemExit(f"parts without a case: {', '.join(sorted(empty))}")
    return found
