"""Builds the workspace's test programs, and lists their tests."""

import json
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent


class Test(NamedTuple):
    """One test of a test program."""

    # The package's folder, relative to the project's root.
    folder: str
    name: str
    program: str
    ignored: bool

    def __str__(self) -> str:
        return f"{self.folder} {self.name}"


def _output(*command: str | Path) -> str:
    """Exits if the command fails, because the command has printed the reason."""
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=False, text=True)
    if done.returncode != 0:
        sys.exit(done.returncode)
    return done.stdout


def _folder(manifest: str) -> str:
    return str(Path(manifest).parent.relative_to(ROOT))


def packages() -> dict[str, str]:
    """The name of each package that has a test program, by folder."""
    metadata = json.loads(_output("cargo", "metadata", "--no-deps", "--format-version=1"))
    return {
        _folder(package["manifest_path"]): package["name"]
        for package in metadata["packages"]
        if any(target["test"] for target in package["targets"])
    }


def build(names: list[str]) -> list[tuple[str, str]]:
    """Builds the test programs of these packages. Returns the folder and the path of each program."""
    selection = [f"--package={name}" for name in names]
    options = ["--tests", "--no-run", "--timings", "--message-format=json-render-diagnostics"]
    lines = _output(ROOT / ".ci/cargo", "test", *selection, *options).splitlines()
    return [
        (_folder(message["manifest_path"]), message["executable"])
        for message in (json.loads(line) for line in lines if line.startswith("{"))
        if message["reason"] == "compiler-artifact" and message["profile"]["test"] and message["executable"]
    ]


def listed(folder: str, program: str) -> list[Test]:
    """The tests of a program."""

    def names(*options: str) -> list[str]:
        lines = _output(program, "--list", "--format=terse", *options).splitlines()
        return [line.removesuffix(": test") for line in lines if line.endswith(": test")]

    ignored = set(names("--ignored"))
    return [Test(folder, name, program, name in ignored) for name in names()]
