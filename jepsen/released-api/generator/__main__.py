"""Generates `src/generated` from the public API of the newest release, and prints what is and isn't checked."""

import argparse
import re
import tomllib
from collections import Counter
from pathlib import Path

import output
from api import Api
from checks import Checks
from names import Names
from releases import HERE, ROOT, directories, document, newest_release

CRATE = HERE.parent


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cache", type=Path, default=ROOT / "target/released-api", help="keeps the release's JSON")
    cache = parser.parse_args().cache.resolve()
    manifest = tomllib.loads((CRATE / "Cargo.toml").read_text())
    dependencies = {name.replace("-", "_") for name in manifest["dependencies"]}
    # `src/lib.rs` gives some dependencies their package's name.
    dependencies |= set(re.findall(r"^extern crate \w+ as (\w+);", (CRATE / "src/lib.rs").read_text(), re.MULTILINE))

    release = newest_release()
    documented = document(release, cache)
    api = Api(documented)
    if missing := api.crates.keys() - dependencies:
        raise SystemExit(f"add these crates to {CRATE / 'Cargo.toml'}: {', '.join(sorted(missing))}")
    checks = Checks(Names(api, dependencies))
    output.write(CRATE / "src/generated", checks.all, directories(documented))

    print(f"Release {release.version}: {len(checks.all)} checks")
    for label, count in [*sorted(Counter(check.kind for check in checks.all).items()), *sorted(checks.gaps.items())]:
        print(f"{count:7}  {label}")


main()
