#!/usr/bin/env python3
"""Checks that the commands and the Rust programs in the last release's manual still exist and compile.

It uses the development build. `differences.toml` lists the permitted differences. The code blocks of the release's
tutorials are not run here, but by its cases `manual.*` in `released.py`.

Exits with 1 when a check has failed. Standard library only.
"""

import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path

# The source tree stays as it is.
sys.dont_write_bytecode = True

import released  # noqa: E402
from released import FAILED, MANUAL, PASSED, ROOT, SKIPPED, TARGET, Outcome  # noqa: E402

RUST_GUIDE = "docs/data/rust-client.md"
# The libraries that the guide and the examples use.
CRATES = ("fleetline_client", "tokio", "tempfile")
# The guide says that its snippets go into such a function. It leaves the two variables to the reader.
MAIN = """#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {{
    let (connection_string, ca_pem) = (String::new(), String::new());
{snippets}
    Ok(())
}}
"""


def output(*command: str | Path) -> str:
    """The standard output of a command in the project's root."""
    return subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, encoding="utf-8", check=True).stdout


def commands(reference: str) -> set[str]:
    """The commands of a CLI reference, each alone and with each of its flags and listed values."""
    names: set[str] = set()
    for command, section in re.findall(r"(?ms)^#+ (fleetline[^\n]*)$(.*?)(?=^#+ fleetline|\Z)", reference):
        names.add(command)
        for argument, description in re.findall(r"(?m)^\| `([^`]+)` \| (.*)", section):
            flags = [f"{command} {flag}" for flag in re.findall(r"(?:^|, )(-[\w-]+)", argument)]
            values = re.findall(r"<br>`([\w-]+)`", description)
            names.update(flags, (f"{flags[-1] if flags else command} {value}" for value in values))
    return names


def variables_and_targets(manual: str) -> set[str]:
    """The environment variables, app settings and make targets that a text names."""
    return {*re.findall(r"\bFLEETLINE(?:_[A-Z0-9]+)+\b", manual), *re.findall(r"(?m)(?:^|`)(make [a-z-]+)", manual)}


def is_page(path: str) -> bool:
    """Whether a file is a page of the manual for users."""
    return path == "README.md" or bool(re.fullmatch(r"docs/(?!contributing/).*\.md", path))


def check_names(old: dict[str, str]) -> list[Outcome]:
    """A failure for each name in the release's files that today's product lacks."""
    today = commands(output(TARGET / "debug/fleetline", "reference"))
    pages = [(ROOT / path).read_text(encoding="utf-8") for path in output(".ci/files").splitlines() if is_page(path)]
    today |= variables_and_targets("\n".join(pages))
    promised = commands(old["docs/reference/cli.md"])
    promised |= variables_and_targets("\n".join(text for path, text in old.items() if is_page(path)))
    if "fleetline serve --data" not in promised:
        return [Outcome(FAILED, f"{MANUAL}names", "the release's CLI reference can't be read")]
    gone = promised - today
    # A command that is gone stands for its flags too.
    causes = [name for name in sorted(gone) if not any(name.startswith(f"{other} ") for other in gone)]
    missing = [Outcome(FAILED, MANUAL + name, "it is gone") for name in causes]
    return [Outcome(PASSED, f"{MANUAL}{len(promised & today)} names"), *missing]


def library_options() -> list[str]:
    """The options with which rustc finds `CRATES` in the development build."""
    built = output(".ci/cargo", "build", "-p", "fleetline-client", "--examples", "--message-format=json")
    artifacts = [message for message in map(json.loads, built.splitlines()) if message["reason"] == "compiler-artifact"]
    options = {f"-Ldependency={Path(file).parent}" for artifact in artifacts for file in artifact["filenames"]}
    for name in CRATES:
        # A build script may use a second build of a crate, with fewer features.
        builds = (artifact for artifact in artifacts if artifact["target"]["name"] == name)
        files = max(builds, key=lambda artifact: len(artifact["features"]))["filenames"]
        options.update(f"--extern={name}={file}" for file in files)
    return sorted(options)


def check_programs(old: dict[str, str]) -> list[Outcome]:
    """Compiles the release's Rust examples, and the snippets of its guide, with today's client crate."""
    programs = {path: text for path, text in old.items() if path.endswith(".rs")}
    programs[RUST_GUIDE] = MAIN.format(snippets="\n".join(re.findall(r"(?ms)^```rust\n(.*?)^```", old[RUST_GUIDE])))
    outcomes: list[Outcome] = []
    with tempfile.TemporaryDirectory() as folder:
        rustc = ["rustc", "-", "--edition=2024", "--emit=metadata", "--error-format=short", "-Awarnings"]
        rustc += [f"--out-dir={folder}", *library_options()]
        for path, source in programs.items():
            done = subprocess.run(rustc, cwd=ROOT, input=source, capture_output=True, encoding="utf-8", check=False)
            outcomes.append(Outcome(FAILED if done.returncode else PASSED, MANUAL + path, done.stderr))
    return outcomes


def main() -> int:
    version, commit = released.last_release()
    if reason := released.lacks(commit):
        return released.report(version, [Outcome(SKIPPED, "the manual", reason)])
    paths = output("git", "ls-tree", "-r", "--name-only", commit).splitlines()
    paths = [path for path in paths if is_page(path) or re.fullmatch(r"examples/\w+\.rs", path)]
    old = {path: output("git", "show", f"{commit}:{path}") for path in paths}
    outcomes = check_names(old) + check_programs(old)
    listed = released.differences()
    return released.report(version, released.compare(outcomes, listed, lambda name: name.startswith(MANUAL)))


if __name__ == "__main__":
    sys.exit(main())
