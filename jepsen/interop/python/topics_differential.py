"""A few seeds of the differential test against Mosquitto. `compare_mosquitto.py` runs any range of seeds."""

from pathlib import Path

from differential import bridges, clients, permitted
from differential.comparison import Failure
from kit import case, main

GUIDE = Path(__file__).resolve().parents[3] / "docs/migrate/mosquitto.md"
SEEDS = range(12)


def report(failures: list[Failure]) -> None:
    print(*failures, sep="\n")
    assert not failures, f"the seeds {[failure.seed for failure in failures]} differ from Mosquitto"


@case("cluster.topics.differential.clients", "cluster/differential")
@case("topics.differential.clients", "lone/differential")
def scripts_of_clients() -> None:
    """These cases have their own hubs, because they change settings and leave sessions that have lost messages."""
    report(clients.check(SEEDS))


@case("cluster.topics.differential.bridges", "cluster/differential")
@case("topics.differential.bridges", "lone/differential")
def scripts_of_bridges() -> None:
    report(bridges.check(SEEDS))


@case("topics.differential.guide")
def guide() -> None:
    """The migration guide shows exactly the permitted differences."""
    table = permitted.table()
    assert f"\n\n{table}\n" in GUIDE.read_text(), f"{GUIDE} must have this table:\n{table}"


main()
