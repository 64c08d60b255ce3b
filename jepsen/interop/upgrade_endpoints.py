"""Upgrades a hub with the lenient endpoints of release 0.5.0, and reads PostgreSQL, InfluxDB and Parquet files.

    target/interop/venv/bin/python jepsen/interop/upgrade_endpoints.py RELEASE OLD_BINARY NEW_BINARY

`packaging/upgrade.sh` calls it. Devices send readings all the time, while three nodes are upgraded, one node is rolled
back, and the feature level rises. Each acknowledged reading must arrive with the values that the old release has
stored. When all nodes are upgraded, a time that the old release has guessed must become a dead letter.

The nodes' logs are in `target/interop/run/upgrade-endpoints-RELEASE`.
"""

import argparse
import contextlib
import functools
import http.client
import itertools
import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent

# The source tree stays as it is.
sys.dont_write_bytecode = True
sys.path += [str(HERE / "python"), str(HERE.parents[1] / ".ci")]

from harness import namespace  # noqa: E402
from harness.catalog import HOME  # noqa: E402
from harness.hub import Hub, Node, until  # noqa: E402
from harness.rest import Rest  # noqa: E402
from kit import WAIT_S, equal  # noqa: E402
from kit_databases import InfluxDB, Postgres, influxdb, postgres  # noqa: E402
from results import FAILED, SKIPPED, Outcome, report  # noqa: E402
from upgrade import outcome_of  # noqa: E402

type Json = dict[str, Any]

PAUSE_S = 0.1
DEVICES = ("meter-1", "meter-2", "meter-3", "meter-4", "meter-5")
ENDPOINTS = ("rows", "points", "files")
START = datetime(2026, 7, 1, tzinfo=UTC)
# The offset of the PostgreSQL server's zone in July.
BERLIN = timezone(timedelta(hours=2))
# A float rounds this number.
COUNTER = 1_767_225_600_123_456_789
# The old release has stored the first in 1970, and the second nine hours late.
GUESSED_TIMES = (86_400, "Wed, 01 Jul 2026 12:00:00 JST")
TABLE = """
CREATE TABLE readings (n int, before int, label text, zoned timestamptz, plain timestamp);
ALTER ROLE hub SET timezone = 'Europe/Berlin'; ALTER ROLE hub SET datestyle = 'ISO, DMY';
GRANT CREATE ON SCHEMA public TO hub; GRANT INSERT ON readings TO hub
"""
READ_PARQUET = """
import duckdb, json, sys
database = duckdb.connect(config={"autoinstall_known_extensions": False, "threads": 1})
rows = database.execute("SELECT n, epoch_ms(t) FROM read_parquet(?) WHERE n IS NOT NULL", [sys.argv[1:]]).fetchall()
names = database.execute("SELECT DISTINCT name FROM parquet_schema(?)", [sys.argv[1:]]).fetchall()
print(json.dumps([rows, [name for name, in names]]))
"""


def routing(database: Postgres, points: InfluxDB) -> Json:
    """The setting, as release 0.5.0 takes it."""
    selects = {
        "rows": "$body.n, $body.n-1 AS before, label, $body.local AS zoned, $body.local AS plain",
        "points": "$body.n, $body.serial, $body.counter, $body.t",
        "files": "$body.n, $body.serial, $body.t",
    }
    endpoints: dict[str, Json] = {
        "rows": database.endpoint("readings"),
        "points": {"kind": "influxdb", "url": f"{points.url}/write?db=plant", "tags": ["serial"], "timeField": "t"},
        "files": {
            "kind": "files",
            "folder": "readings",
            "encoding": "parquet",
            "columnTypes": {"n": "int64", "t": "timestamp"},
            "batchFrequencyInSeconds": 2,
        },
    }
    modes = {"dataRules": "lenient", "timeRules": "lenient"}
    return {
        "routes": [{"name": name, "select": select, "endpointNames": [name]} for name, select in selects.items()],
        "endpoints": {name: endpoint | modes for name, endpoint in endpoints.items()},
    }


def time_of(number: int) -> datetime:
    """The time of the reading with this number."""
    return START + timedelta(seconds=number)


def reading(number: int) -> Json:
    """A body whose times have one of four forms. `local` is for PostgreSQL, whose server is in Berlin."""
    utc, local = time_of(number), time_of(number).astimezone(BERLIN)
    forms = (
        (local.isoformat(), local.isoformat()),
        (int(utc.timestamp()) * 1000, int(utc.timestamp())),
        (f"{utc:%Y-%m-%d %H:%M:%S}", f"{local:%Y-%m-%d %H:%M:%S}"),
        (f"{utc:%m/%d/%Y %H:%M:%S}", f"{local:%d.%m.%Y %H:%M:%S}"),
    )
    general, of_server = forms[number % len(forms)]
    return {"n": number, "serial": f"s{number % len(DEVICES)}", "counter": COUNTER, "t": general, "local": of_server}


def row_of(number: int) -> Json:
    """The row of a reading. A `timestamp` column has the clock time in the text, and a Unix time in UTC."""
    is_unix = isinstance(reading(number)["local"], int)
    plain = time_of(number).astimezone(UTC if is_unix else BERLIN).replace(tzinfo=None)
    return {"n": number, "before": number - 1, "zoned": time_of(number).timestamp(), "plain": plain.isoformat()}


class Traffic:
    """Devices that send to one node after the other, and repeat a message until it is acknowledged."""

    def __init__(self, hub: Hub) -> None:
        assert hub.rest
        # The readings with smaller numbers are acknowledged.
        self.count = 0
        self._nodes = itertools.cycle([Rest(hub.rest.hub, node.https[1]) for node in hub.nodes])
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def send(self, device: str, body: Json | bytes, label: str = "") -> bool:
        """Sends a message once, and tells whether it was acknowledged."""
        headers = {"iothub-app-label": label} if label else {}
        with contextlib.suppress(OSError, http.client.HTTPException):
            response = next(self._nodes).request("POST", f"/devices/{device}/messages/events", body, headers)
            return response["status"] < 300
        return False

    def wait_for_more(self) -> None:
        """Waits until each device has sent each form again."""
        wanted = self.count + 4 * len(DEVICES)
        until("further readings", lambda: self.count >= wanted, WAIT_S)

    def stop(self) -> None:
        """Ends the readings."""
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stopped.wait(PAUSE_S):
            self.count += self.send(DEVICES[self.count % len(DEVICES)], reading(self.count))


class Upgrade:
    """A running hub of the old release, with its destinations."""

    def __init__(self, hub: Hub, database: Postgres, points: InfluxDB) -> None:
        self._hub, self._database, self._points = hub, database, points
        self._old_binary = hub.binary
        self._labels = (f"text-{number}" for number in itertools.count())
        self._guesses = 0
        database.execute(TABLE)
        points.query("CREATE DATABASE plant")
        hub.start()
        assert hub.rest
        self._nodes = [Rest(hub.rest.hub, node.https[1]) for node in hub.nodes]
        for device in DEVICES:
            hub.rest.expect("PUT", f"/devices/{device}", body={"deviceId": device})
        self._file = Path(hub.home, "routing.json")
        self._file.write_text(json.dumps({"routing": routing(database, points)}), encoding="utf-8")
        hub.fleetline("apply", str(self._file))
        self._traffic = Traffic(hub)

    def steps(self, binary: str) -> Iterator[tuple[str, Callable[[], None]]]:
        """Makes each step of the upgrade, and then yields its check."""
        first = self._hub.nodes[0]
        yield "the old release stores the expected values", self._check_readings
        yield "the upgrade names the endpoints", functools.partial(self._check_notices, binary)
        self._restart(first, binary)
        self._write_setting(self._nodes[0], rate=1000)
        yield "the readings arrive after a new node has written the setting", self._check_readings
        self._restart(first, self._old_binary)
        self._write_setting(self._nodes[0], rate=2000)
        yield "the readings arrive after a rollback", self._check_readings
        for node in self._hub.nodes:
            self._restart(node, binary)
        self._hub.binary = binary
        yield "the readings arrive with only new nodes", self._check_readings
        yield "guessed times are dead letters before the level rises", self._check_guesses
        self._hub.fleetline("cluster", "upgrade", "finish")
        self._hub.fleetline("apply", str(self._file))
        yield "the readings arrive after the old file is applied at the new level", self._check_readings
        yield "guessed times are dead letters after the level has risen", self._check_guesses
        self._traffic.stop()

    def _restart(self, node: Node, binary: str) -> None:
        node.stop()
        node.binary = binary
        node.start()
        node.wait_ready()

    def _write_setting(self, node: Rest, rate: int) -> None:
        """Reads the setting from a node, and writes it back with one change."""
        path = "/hub/settings/routing"
        value = json.loads(node.request("GET", path)["body"])
        value["endpoints"]["rows"]["rate"] = rate
        node.expect("PUT", path, body=value, headers={"If-Match": "*"})

    def _rows(self) -> dict[int, Json]:
        query = "SELECT n, before, extract(epoch FROM zoned) AS zoned, plain FROM readings WHERE n IS NOT NULL"
        return {row["n"]: row for row in self._database.rows(query)}

    def _stored_points(self) -> dict[int, Json]:
        return {point["n"]: point for point in self._points.query("SELECT * FROM telemetry")}

    def _parquet(self) -> tuple[dict[int, int], list[str]]:
        """The time of each reading in milliseconds, and the names of all columns."""
        paths = Path(self._hub.home, "files", "readings").rglob("*")
        # A file that is being written has a suffix.
        names = [str(path) for path in paths if path.is_file() and "#" not in path.name and path.name[0] != "."]
        if not names:
            return {}, []
        command = [os.path.join(HOME, "file-readers/bin/python"), "-c", READ_PARQUET, *names]
        rows, columns = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
        return dict(rows), columns

    def _check_readings(self) -> None:
        self._traffic.wait_for_more()
        numbers, label = range(self._traffic.count), next(self._labels)
        until("a message that isn't JSON", lambda: self._traffic.send(DEVICES[0], b"door open", label), WAIT_S)
        query = f"SELECT 1 FROM readings WHERE label = '{label}'"
        until("the row of the body that isn't JSON", lambda: self._database.rows(query), WAIT_S)

        def point_of(number: int) -> Json:
            time_ns = int(time_of(number).timestamp()) * 10**9
            return {"time": time_ns, "n": number, "serial": reading(number)["serial"], "counter": float(COUNTER)}

        def points() -> dict[int, Json]:
            return {n: point | {"counter": float(point["counter"])} for n, point in self._stored_points().items()}

        destinations: tuple[tuple[str, Callable[[], dict[int, Any]], Callable[[int], Any]], ...] = (
            ("rows", self._rows, row_of),
            ("points", points, point_of),
            ("files", lambda: self._parquet()[0], lambda number: time_of(number).timestamp() * 1000),
        )
        for name, read, expected in destinations:
            until(f"all {name}", lambda read=read: read().keys() >= set(numbers), WAIT_S)
            found = read()
            equal({n: found[n] for n in numbers if found[n] != expected(n)}, {}, f"the wrong {name}")
        equal("serial" in self._parquet()[1], False, "whether a file has a further column")
        equal(self._dead_letters(), dict.fromkeys(ENDPOINTS, self._guesses), "the dead letters")

    def _dead_letters(self) -> dict[str, int]:
        def count(name: str) -> int:
            response = self._nodes[1].request("GET", f"/routing/endpoints/{name}/dead-letters")
            return len(json.loads(response["body"])["items"])

        return {name: count(name) for name in ENDPOINTS}

    def _check_guesses(self) -> None:
        for time in GUESSED_TIMES:
            body = {"n": -1, "serial": "odd", "counter": 0, "t": time, "local": time}
            equal(self._traffic.send(DEVICES[0], body), True, "whether the message is acknowledged")
            self._guesses += 1
        wanted = dict.fromkeys(ENDPOINTS, self._guesses)
        until(f"the dead letters {wanted}", lambda: self._dead_letters() == wanted, WAIT_S)
        stored = [-1 in found for found in (self._rows(), self._stored_points(), self._parquet()[0])]
        equal(stored, [False] * 3, "whether a guessed time is stored")

    def _check_notices(self, binary: str) -> None:
        command = [binary, "cluster", "upgrade", "--context", self._hub.context]
        warnings = subprocess.run(command, capture_output=True, text=True, check=True).stderr
        missing = [name for name in ENDPOINTS if f"routing.endpoints.{name}" not in warnings]
        equal(missing, list[str](), f"the endpoints that {warnings!r} doesn't name")


def upgrade_and_check(hub: Hub, new_binary: str, outcomes: list[Outcome]) -> None:
    """Starts the databases and the hub, upgrades the hub, and adds the outcome of each check."""
    with postgres() as database, influxdb() as points:
        outcomes.extend(outcome_of(name, check) for name, check in Upgrade(hub, database, points).steps(new_binary))


def main() -> int:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("release")
    parser.add_argument("old_binary", type=os.path.abspath)
    parser.add_argument("new_binary", type=os.path.abspath)
    options = parser.parse_args()
    os.environ["no_proxy"] = "*"
    outcomes: list[Outcome] = []
    if not (namespace.is_allowed() and namespace.enter()) and (problem := namespace.shared_ports_problem()):
        outcomes.append(Outcome(SKIPPED, "all steps", problem))
    else:
        name = f"upgrade-endpoints-{options.release}"
        with contextlib.closing(Hub(options.old_binary, os.path.join(HOME, "run"), "cluster", HOME, name)) as hub:
            steps = functools.partial(upgrade_and_check, hub, options.new_binary, outcomes)
            outcomes.append(outcome_of("all steps", steps))
    report([one._replace(name=f"endpoints in an upgrade from {options.release}: {one.name}") for one in outcomes])
    return int(any(outcome.status == FAILED for outcome in outcomes))


if __name__ == "__main__":
    sys.exit(main())
