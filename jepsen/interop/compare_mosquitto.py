#!/usr/bin/env python3
"""Plays a range of seeds on Mosquitto, on one node and on three, and prints each script whose results differ."""

import argparse
import os
import resource
import sys
import time

# The source tree stays as it is.
sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "python"))

from differential import bridges, clients  # noqa: E402
from harness import control, namespace  # noqa: E402
from harness.catalog import HOME, ROOT  # noqa: E402
from harness.hub import Hub  # noqa: E402

CHECKS = {"clients": clients.check, "bridges": bridges.check}
KINDS = {1: "lone", 3: "cluster"}


def seed_range(text: str) -> range:
    first, _, last = text.partition("-")
    seeds = range(int(first), int(last or first) + 1)
    if not seeds:
        raise ValueError(text)
    return seeds


def run(binary: str, nodes: int, scripts: str, seeds: range) -> bool:
    """Starts a new hub, and returns whether all seeds pass on it."""
    hub = Hub(binary, os.path.join(HOME, "differential"), KINDS[nodes], HOME, f"{scripts}-{nodes}")
    begun = time.monotonic()
    try:
        hub.start()
        os.environ["INTEROP_CONTROL"] = control.serve(control.Commands(hub))
        failures = CHECKS[scripts](seeds)
    finally:
        hub.close()
    for failure in failures:
        print(failure)
    result = f"seeds {[failure.seed for failure in failures]} differ; logs in {hub.home}" if failures else "ok"
    print(f"{scripts}, {nodes} node(s), {len(seeds)} seeds, {time.monotonic() - begun:.0f} s: {result}", flush=True)
    return not failures


def main() -> int:
    arguments = argparse.ArgumentParser(description=__doc__)
    arguments.add_argument("seeds", type=seed_range, help="a seed or a range, such as 0-499")
    arguments.add_argument("--binary", default=os.path.join(ROOT, "target", "debug", "fleetline"))
    arguments.add_argument("--nodes", type=int, choices=KINDS, help="only a hub of this size")
    arguments.add_argument("--scripts", choices=CHECKS, help="only these scripts")
    options = arguments.parse_args()
    if not (namespace.is_allowed() and namespace.enter()) and (problem := namespace.shared_ports_problem()):
        sys.exit(problem)
    # The scripts for bridges keep four connections each.
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    results = [
        run(os.path.abspath(options.binary), nodes, scripts, options.seeds)
        for scripts in ([options.scripts] if options.scripts else CHECKS)
        for nodes in ([options.nodes] if options.nodes else KINDS)
    ]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
