"""Finds the newest release, and builds the rustdoc JSON of its product crates."""

import json
import os
import re
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
# Plants bugs for the simulation. A node refuses to compile with it.
UNRELEASED_FEATURES = {"zoo"}


@dataclass(frozen=True)
class Release:
    version: str
    commit: str


def newest_release() -> Release:
    """The last release in the table of packaging/releases."""
    table = (ROOT / "packaging/releases/README.md").read_text()
    return Release(*re.findall(r"^\| `([\d.]+)` \| `([0-9a-f]+)` \|", table, re.MULTILINE)[-1])


def document(release: Release, cache: Path) -> Path:
    """Returns a directory with a JSON file for each library, and `directories.txt`. A release is built only once."""
    result = cache / release.version / "json"
    if result.exists():
        return result
    source = cache / release.version / "source"
    shutil.rmtree(source, ignore_errors=True)
    source.mkdir(parents=True)
    archive = subprocess.run(["git", "archive", release.commit], cwd=ROOT, check=True, stdout=subprocess.PIPE)
    # The releases share a target directory. With new modification times, cargo doesn't reuse another release's crate.
    subprocess.run(["tar", "--extract", "--touch"], cwd=source, input=archive.stdout, check=True)

    # The default members of the workspace are the product.
    metadata = json.loads(subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"], cwd=source))
    packages = [package for package in metadata["packages"] if package["id"] in metadata["workspace_default_members"]]
    features = [
        f"{package['name']}/{feature}"
        for package in packages
        for feature in package["features"]
        if feature not in UNRELEASED_FEATURES
    ]
    target = cache / "target"
    shutil.rmtree(target / "doc", ignore_errors=True)
    environment = {**os.environ, "CARGO_TARGET_DIR": str(target), "RUSTDOC": str(HERE / "rustdoc-json")}
    command = ["cargo", "doc", "--locked", "--no-deps", "--lib", "--features", ",".join(features)]
    subprocess.run(command, cwd=source, env=environment, check=True)

    lines = [f"{package['name']} {Path(package['manifest_path']).parent.relative_to(source)}\n" for package in packages]
    (target / "doc/directories.txt").write_text("".join(sorted(lines)))
    (target / "doc").rename(result)
    shutil.rmtree(source)
    return result


def directories(documented: Path) -> list[tuple[str, str]]:
    """The name and the directory of each package of a documented release."""
    return re.findall(r"(\S+) (.+)", (documented / "directories.txt").read_text())
