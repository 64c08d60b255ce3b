"""Generates `src/generated` from the public API of every release, and prints what is and isn't checked."""

import argparse
import tomllib
from collections import Counter
from pathlib import Path

import output
from api import Api
from checks import Check, Checks
from names import Names
from releases import HERE, ROOT, directories, document, releases

CRATE = HERE.parent


def without_exceptions(checks: set[Check], version: str) -> set[Check]:
    """Removes the checks that `exceptions.toml` lists for this release."""
    exceptions = tomllib.loads((CRATE / "exceptions.toml").read_text())["exception"]
    listed = {name for exception in exceptions if exception["release"] == version for name in exception["checks"]}
    names = {check: f"{check.kind} {check.subject}" for check in checks}
    if unused := listed - set(names.values()):
        raise SystemExit(f"exceptions.toml: release {version} has no such checks: {', '.join(sorted(unused))}")
    return {check for check, name in names.items() if name not in listed}


def report(version: str, checks: set[Check], excepted: int, gaps: Counter[str]) -> None:
    print(f"Release {version}: {len(checks)} checks that no later release has, and {excepted} exceptions")
    for label, count in [*sorted(Counter(check.kind for check in checks).items()), *sorted(gaps.items())]:
        print(f"{count:7}  {label}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cache", type=Path, default=ROOT / "target/released-api", help="keeps each release's JSON")
    cache = parser.parse_args().cache.resolve()
    manifest = tomllib.loads((CRATE / "Cargo.toml").read_text())
    dependencies = {name.replace("-", "_") for name in manifest["dependencies"]}
    documented = {release.version: document(release, cache) for release in releases()}

    newest = None
    seen: set[Check] = set()
    result: dict[str, list[Check]] = {}
    for version, directory in documented.items():
        api = Api(directory)
        newest = newest or api
        if missing := api.crates.keys() - dependencies:
            raise SystemExit(f"add these crates to {CRATE / 'Cargo.toml'}: {', '.join(sorted(missing))}")
        checks = Checks(Names(api, newest, dependencies))
        new = checks.all - seen
        seen |= new
        kept = without_exceptions(new, version)
        result[version] = list(kept)
        report(version, kept, len(new) - len(kept), checks.gaps)
    output.write(CRATE / "src/generated", result, directories(next(iter(documented.values()))))


main()
