"""Sends times and numbers in every documented form through each conversion to each kind of destination.

The expected values come from Python's `decimal` and `zoneinfo`. `INTEROP_VALUES_SEED` chooses other values.
"""

import dataclasses
import json
import math
import os
import random
import subprocess
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta, timezone
from decimal import ROUND_HALF_UP, Decimal
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

from kit import WAIT_S, case, equal, expect, hub, main, runner, until
from kit_databases import influxdb, postgres
from kit_endpoints import Json, configure, get, routing, send
from kit_kafka import KIND, new_topic, read_until, reader, settings
from kit_webhooks import receiver

SEED = int(os.environ.get("INTEROP_VALUES_SEED", "1"))
READERS = Path(__file__).resolve().parents[3] / "target/interop/file-readers/bin/python"
READ_PARQUET = """
import duckdb, json, sys
database = duckdb.connect(config={"autoinstall_known_extensions": False, "threads": 1})
query = "SELECT id, as_float, as_integer, epoch_us(as_time), as_text FROM read_parquet(?)"
print(json.dumps(database.execute(query, [sys.argv[1:]]).fetchall()))
"""
COLUMNS = FLOAT, INTEGER, TIME, TEXT = "as_float", "as_integer", "as_time", "as_text"
BERLIN = ZoneInfo("Europe/Berlin")
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
NO_NUMBERS = ['"12,5"', '"1,000.5"', '"5 kW"', '""', '"unavailable"', "true"]
NO_TIMES = ['"01/07/2026 12:00:00"', '"14.03.2025"', '"1 Jul 2026 12:00 JST"', "86400", '"now"', '"2026-02-30"']


@dataclasses.dataclass
class Sample:
    """One message. A time is expected in microseconds since 1970, and `None` stands for a dead letter."""

    expression: str
    column: str
    sent: str
    expected: Any


def micros(time: datetime) -> int:
    return (time - EPOCH) // timedelta(microseconds=1)


def number_forms(number: Decimal) -> list[str]:
    """JSON texts of a number."""
    return [f"{number:f}", f"{number:e}", f'"{number:f}"', f'" {number:+f} "', f'"{number:E}"']


def random_time(rng: random.Random) -> datetime:
    """A whole second in UTC at which Berlin's clocks are far from a change."""
    day = datetime(rng.randrange(2001, 2037), rng.choice([1, 2, 5, 7, 8, 12]), rng.randrange(1, 29), tzinfo=UTC)
    return day + timedelta(seconds=rng.randrange(86400))


def unix_forms(rng: random.Random) -> Iterator[tuple[str, datetime]]:
    """JSON texts of Unix times in each unit, with their meaning."""
    for scale in (-6, -3, 0, 3):
        for quote in ("", '"'):
            time = random_time(rng) + timedelta(microseconds=rng.randrange(10**6))
            yield f"{quote}{Decimal(micros(time)).scaleb(scale):f}{quote}", time


def time_forms(rng: random.Random, zone: timezone | ZoneInfo) -> Iterator[tuple[str, datetime]]:
    """JSON texts of times, with their meaning if a time without an offset is in `zone`."""
    offset = timezone(timedelta(minutes=rng.choice([-480, -210, 60, 345, 780])))
    forms: list[tuple[str, timezone | ZoneInfo]] = [
        ("%Y-%m-%dT%H:%M:%S.%fZ", UTC),
        ("%Y-%m-%dT%H:%M:%S,%fZ", UTC),
        ("%Y-%m-%dT%H:%M:%S%:z", offset),
        ("%Y%m%dT%H%M%S%z", offset),
        ("%Y-%m-%d %H:%M:%S UTC", UTC),
        ("%a, %d %b %Y %H:%M:%S GMT", UTC),
        ("%a, %d %b %Y %H:%M:%S %z", offset),
        ("%Y-%m-%dT%H:%M:%S.%f", zone),
        ("%Y-%m-%d %H:%M", zone),
        ("%Y/%m/%d %I:%M:%S %p", zone),
        ("%b %d, %Y %H:%M:%S", zone),
        ("%Y-%m-%d", zone),
        ("%Y%m%d", zone),
    ]
    for form, its_zone in forms:
        text = (random_time(rng) + timedelta(microseconds=rng.randrange(10**6))).astimezone(its_zone).strftime(form)
        time = datetime.strptime(text, form.replace("%:z", "%z")).replace(tzinfo=its_zone)
        yield json.dumps(text), time
        if text.isdigit():
            yield text, time
    yield from unix_forms(rng)


def number_samples(rng: random.Random) -> Iterator[Sample]:
    conversions: list[tuple[str, str, Callable[[Decimal], Any]]] = [
        ("$body.x", FLOAT, float),
        ("AS_NUMBER($body.x)", FLOAT, float),
        ("ROUND($body.x, 2)", FLOAT, lambda x: float(x.quantize(Decimal("0.01"), ROUND_HALF_UP))),
        ("$body.x * 1.8 + 32", FLOAT, lambda x: float(x) * 1.8 + 32),
        ("ABS($body.x)", FLOAT, lambda x: abs(float(x))),
        ("FLOOR($body.x)", INTEGER, math.floor),
    ]
    for expression, column, compute in conversions:
        # The last digit of the second number is a half for ROUND.
        for digits in (rng.randrange(-(10**9), 10**9), rng.randrange(-(10**4), 10**4) * 10 + 5):
            number = Decimal(digits).scaleb(-3)
            yield from (Sample(expression, column, sent, compute(number)) for sent in number_forms(number))
        yield from (Sample(expression, column, sent, None) for sent in NO_NUMBERS)
    for expression in ("$body.x", "AS_NUMBER($body.x)", "ROUND($body.x)"):
        whole = rng.choice([-1, 1]) * rng.randrange(2**53, 2**63)
        for sent in (str(whole), f'"{whole}"', f'"{whole}.0"'):
            yield Sample(expression, INTEGER, sent, whole)
        yield Sample(expression, INTEGER, '"1,000"', None)
    yield Sample("AS_NUMBER($body.x)", FLOAT, "[1]", None)
    whole = rng.randrange(2**62)
    yield Sample("HEX_TO_NUMBER($body.x)", INTEGER, f'"0x{whole:x}"', whole)
    yield Sample("HEX_TO_NUMBER($body.x)", INTEGER, '"0xZZ"', None)
    yield Sample("AS_STRING($body.x)", TEXT, f"{whole}.10", f"{whole}.10")


def time_samples(rng: random.Random) -> Iterator[Sample]:
    conversions: list[tuple[str, str, timezone | ZoneInfo, Callable[[datetime], Any]]] = [
        ("$body.x", TIME, UTC, micros),
        ("TO_UTC($body.x, 'Europe/Berlin')", TIME, BERLIN, micros),
        ("TO_UNIXTIME($body.x, 'ms')", INTEGER, UTC, lambda time: micros(time) // 1000),
        ("FORMAT_TIME($body.x, '%F %T', 'Europe/Berlin')", TEXT, UTC, lambda time: f"{time.astimezone(BERLIN):%F %T}"),
    ]
    for expression, column, zone, compute in conversions:
        yield from (Sample(expression, column, sent, compute(time)) for sent, time in time_forms(rng, zone))
        yield from (Sample(expression, column, sent, None) for sent in NO_TIMES)
    yield Sample("TO_UTC($body.x, 'Europe/Berlin')", TIME, '"2026-03-29 02:30:00"', None)
    yield from (Sample("FROM_UNIXTIME($body.x)", TIME, sent, micros(time)) for sent, time in unix_forms(rng))
    yield from (Sample("FROM_UNIXTIME($body.x)", TIME, sent, None) for sent in NO_TIMES)
    uptime = rng.randrange(10**6)
    yield Sample("FROM_UNIXTIME($body.x, 's')", TIME, str(uptime), uptime * 10**6)
    for order, form in [("dayFirst", "%d.%m.%Y %T"), ("dayFirst", "%d/%m/%Y %T %Z"), ("monthFirst", "%m/%d/%Y %r")]:
        time = random_time(rng).astimezone(BERLIN)
        yield Sample(f"TO_UTC($body.x, 'Europe/Berlin', '{order}')", TIME, f'"{time:{form}}"', micros(time))


def dead_letters(endpoint: str) -> dict[int, str]:
    """The reasons of all dead letters, by the number of their sample."""
    reasons, query = {}, ""
    while True:
        page = get(f"/routing/endpoints/{endpoint}/dead-letters{query}")
        # The list also has the messages that wait behind a refused message.
        letters = [letter for letter in page["items"] if not letter["nextAttemptTime"]]
        reasons |= {letter["message"]["body"]["id"]: letter["reason"] for letter in letters}
        if not page["next"]:
            return reasons
        query = f"?from={page['next']}"


def faults(samples: list[Sample], rows: dict[int, Json], reasons: dict[int, str], has_types: bool) -> Iterator[str]:
    """Describes each wrong result. A destination without types gets a plain field as it was sent."""
    for number, sample in enumerate(samples):
        found = rows[number].get(sample.column) if number in rows else None
        if not has_types and sample.expression == "$body.x":
            is_right = found == json.loads(sample.sent) and number not in reasons
        elif sample.expected is None:
            is_right = number not in rows and sample.column in reasons.get(number, "")
        else:
            if not has_types and sample.column == TIME and found:
                found = micros(datetime.fromisoformat(found))
            is_right = found == sample.expected and number not in reasons
        if not is_right:
            yield f"{sample}: {rows.get(number)}, {reasons.get(number)}"


@case("routing.values.conversions", KIND)
def conversions() -> None:
    """Each valid value arrives right. Each other value makes a dead letter that names its field."""
    rng, device = random.Random(SEED), runner.device(prefix="values")
    samples = [*number_samples(rng), *time_samples(rng)]
    selections = list(dict.fromkeys((sample.expression, sample.column) for sample in samples))
    folder, topic = Path(runner.info()["files"], device["deviceId"]), new_topic("values")
    with postgres() as database, influxdb() as influx, receiver() as webhook:
        database.execute(
            "CREATE TABLE samples (id int, route int,"
            " as_float float8, as_integer bigint, as_time timestamptz, as_text text);"
            "GRANT CREATE ON SCHEMA public TO hub; GRANT INSERT ON samples TO hub;"
            "ALTER ROLE hub SET timezone = 'Asia/Tokyo'; ALTER ROLE hub SET datestyle = 'German'"
        )
        influx.query("CREATE DATABASE plant WITH SHARD DURATION 5200w")
        endpoints: dict[str, Json] = {
            "postgres": database.endpoint("samples"),
            "influxdb": {
                "kind": "influxdb",
                "url": f"{influx.url}/write?db=plant",
                "tags": ["id"],
                "integers": [INTEGER],
                "floats": [FLOAT],
                "timeField": TIME,
            },
            "parquet": {
                "kind": "files",
                "folder": folder.name,
                "batchFrequencyInSeconds": 1,
                "encoding": "parquet",
                "columnTypes": {"id": "int64", FLOAT: "double", INTEGER: "int64", TIME: "timestamp"},
            },
            "kafka": {
                "kind": "kafka",
                "brokers": [settings()["bootstrap.servers"]],
                "topic": topic,
                "authority": Path(hub()["authority"]).read_text(encoding="ascii"),
                "mechanism": "PLAIN",
                "username": "$ConnectionString",
                "password": hub()["connectionStrings"]["service"],
            },
            "webhook": webhook.endpoint(),
        }
        routes = [
            {
                "name": f"r{number}",
                "condition": f"$connectionDeviceId = '{device['deviceId']}' AND $body.route = {number}",
                "select": f"$body.id, $body.route, {expression} AS {column}",
                "endpointNames": list(endpoints),
            }
            for number, (expression, column) in enumerate(selections)
        ]
        with routing(routes, endpoints):
            bodies = [
                f'{{"id":{number},"route":{selections.index((sample.expression, sample.column))},"x":{sample.sent}}}'
                for number, sample in enumerate(samples)
            ]
            send(device, *(body.encode() for body in bodies))
            delivered, reasons = {}, {}
            for name in endpoints:

                def is_settled(name: str = name) -> bool:
                    delivered[name], reasons[name] = get(f"/routing/endpoints/{name}")["delivered"], dead_letters(name)
                    return delivered[name] + len(reasons[name]) >= len(samples)

                until(f"{name} has handled all messages", is_settled)

            columns = "id, as_float, as_integer, (extract(epoch FROM as_time) * 1e6)::bigint AS as_time, as_text"
            files = [path for path in folder.rglob("*") if path.is_file()]
            parquet = subprocess.check_output([READERS, "-c", READ_PARQUET, *files], timeout=WAIT_S)
            consumer = reader(settings(), topic, 1)
            records = read_until("all records", [consumer], lambda found: len(found) >= delivered["kafka"])
            consumer.close()
            arrived: dict[str, list[Json]] = {
                "postgres": database.rows(f"SELECT {columns} FROM samples"),
                "influxdb": [{**row, TIME: row["time"] // 1000} for row in influx.query("SELECT * FROM telemetry")],
                "parquet": [dict(zip(("id", *COLUMNS), row, strict=True)) for row in json.loads(parquet)],
                "kafka": [json.loads(record.value()) for record in records],
                "webhook": [request.json()["body"] for request in webhook.events(delivered["webhook"])],
            }
            wrong = [
                f"{name}: {fault}"
                for name, rows in arrived.items()
                for fault in faults(
                    samples, {int(row["id"]): row for row in rows}, reasons[name], name not in ("kafka", "webhook")
                )
            ]
            assert not wrong, f"seed {SEED}:\n" + "\n".join(wrong)

            # A dead letter keeps its message, so it can be resent after the route is corrected.
            corrected = routes[selections.index(("TO_UTC($body.x, 'Europe/Berlin')", TIME))]
            corrected["select"] = f"$body.id, TO_UTC($body.x, 'Europe/Berlin', 'dayFirst') AS {TIME}"
            configure(routes, endpoints)
            before = len(arrived["postgres"])
            expect("POST", "/routing/endpoints/postgres/dead-letters/resend", body={"all": True})
            known = ",".join(str(row["id"]) for row in arrived["postgres"])
            until("the resent rows", lambda: len(database.rows("SELECT id FROM samples")) >= before + 2)
            resent = database.rows(f"SELECT {columns} FROM samples WHERE id NOT IN ({known}) ORDER BY id")
            times = [datetime(2026, 7, 1, 12, tzinfo=BERLIN), datetime(2025, 3, 14, tzinfo=BERLIN)]
            equal([row[TIME] for row in resent], [micros(time) for time in times], "the resent times")


if __name__ == "__main__":
    main()
