"""Shares today's installed packages with the source tree of a release. Used by `released.py`.

A shared folder is a new folder with copies of today's files and links to today's subfolders. The release's `setup.sh`
finds its stamps there, and installs nothing. If a stamp differs, that script replaces the links with its own build.

Invariant: nothing writes through a link. `setup.sh` would extend a folder of Python or Node packages in place, so such
a folder is shared only if it has all pins of the release.
"""

import json
import os
import re
import shutil
from pathlib import Path
from string import Template

# Marks a shared folder. A folder without this file belongs to the release, and is kept between runs.
MARKER = ".shared"
# Patterns below `target`.
SHARED = ("interop/*", "interop/dotnet/sdk", "wasm-samples/*", "workers", "demo")
# The output of runs, and builds that their scripts change in place.
NOT_SHARED = (
    *(f"interop/{name}" for name in ("run", "logs", "lock", "*.json", "manual-*", "compiled", "rust", "dotnet")),
    "interop/quic/rust",
    "demo/average*",
)
# Cases search or copy the subfolders of these, and don't follow symbolic links. Their files get hard links instead.
HARD_LINKED = ("apps", "influxdb", "swupdate", "haproxy", "victoria-metrics")


def wanted_pins(script: str, first_tier_only: bool) -> dict[str, str]:
    """The pins of each folder of Python or Node packages, from the text of a `setup.sh`."""
    variables: dict[str, str] = {}
    for name, appends, value in re.findall(r'(?m)^(\w+_pins)(\+?)="(.*)"$', script):
        variables[name] = (variables[name] if appends else "") + Template(value).substitute(variables)
    calls = re.findall(r'(?:python|node)_packages ([\w-]+) "\$(\w+)"', script)
    # A later tier's call includes the pins of an earlier tier's call.
    return {folder: variables[name] for folder, name in (reversed(calls) if first_tier_only else calls)}


def share(today: Path, release: Path, pins: dict[str, str]) -> None:
    """Shares the installation in the `target` folder `today` with the `target` folder `release`."""
    _remove_shared(release)
    for source in (path for pattern in SHARED for path in today.glob(pattern)):
        target = release / source.relative_to(today)
        wanted = pins.get(source.name) if source.parent == today / "interop" else None
        if target.exists() or not _is_shared(source) or (wanted and not _has_pins(source, wanted)):
            continue
        target.parent.mkdir(parents=True, exist_ok=True)
        if source.is_dir():
            _share_folder(source, target)
        else:
            shutil.copy(source, target)


def use_todays_workers(today: Path, release: Path) -> None:
    """The function workers are part of the product, so the cases get those of today's binary."""
    shutil.rmtree(release / "workers", ignore_errors=True)
    release.mkdir(exist_ok=True)
    (release / "workers").symlink_to((today / "workers").resolve())


def share_durations(today: Path, release: Path) -> None:
    """A runner starts its longest cases first. Cases that a release hasn't run yet get today's durations."""
    files = [folder / "interop/seconds.json" for folder in (today, release)]
    durations: dict[str, float] = {}
    for file in filter(Path.exists, files):
        durations |= json.loads(file.read_text(encoding="utf-8"))
    files[-1].write_text(json.dumps(durations), encoding="utf-8")


def _is_shared(source: Path) -> bool:
    return not any(source.match(pattern) for pattern in NOT_SHARED)


def _has_pins(folder: Path, pins: str) -> bool:
    stamp = folder / ".pins"
    return stamp.exists() and set(pins.split()) <= set(stamp.read_text(encoding="utf-8").split())


def _share_folder(source: Path, target: Path) -> None:
    target.mkdir()
    (target / MARKER).touch()
    for entry in filter(_is_shared, source.iterdir()):
        if entry.is_dir() and source.name in HARD_LINKED and not entry.is_symlink():
            shutil.copytree(entry, target / entry.name, symlinks=True, copy_function=os.link)
        elif entry.is_dir():
            (target / entry.name).symlink_to(entry.resolve())
        else:
            shutil.copy(entry, target, follow_symlinks=False)


def _remove_shared(release: Path) -> None:
    """Today's folders may have changed since the last run, so the copies of their stamps must not stay."""
    for path in [path for pattern in SHARED for path in release.glob(pattern)]:
        if path.is_symlink():
            path.unlink()
        elif (path / MARKER).exists():
            shutil.rmtree(path)
