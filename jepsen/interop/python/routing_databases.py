"""Routes to Debian's PostgreSQL, InfluxDB and VictoriaMetrics. The databases' own interfaces show what has arrived."""

import base64
import itertools
import time

from kit import case, equal, expect, main, runner, until
from kit_databases import influxdb, postgres, victoria_metrics
from kit_endpoints import dead_letters, get, route, routing, send, try_send, wait_for_error

AWKWARD = "x'); DROP TABLE t; -- \"é\", a=b"


@case("routing.postgres.messages", "lone")
def messages():
    """Without `select` the hub creates the table. A crash of the server neither loses nor repeats a row."""
    device = runner.device(prefix="pg-messages")
    with postgres() as server, routing([route(device, "all")], {"all": server.endpoint("messages")}):
        nested = b"[" * 50_000 + b"]" * 50_000
        send(device, {"text": AWKWARD}, b"\xff\x00", nested, {"n": 1})
        wait_for_error("all", "permission denied")
        server.execute("GRANT CREATE ON SCHEMA public TO hub")
        until("the table exists", lambda: server.execute("SELECT to_regclass('messages')").strip())
        query = "SELECT sender, properties, body, time > now() - interval '1 day' AS recent FROM messages"
        until("the first rows", lambda: len(server.rows(query)) >= 3)
        server.crash()
        send(device, {"n": 2})
        wait_for_error("all", "cannot connect")
        server.start()
        until("the last row", lambda: server.rows("SELECT 1 FROM messages WHERE body->>'n' = '2'"))
        bodies = [{"text": AWKWARD}, base64.b64encode(b"\xff\x00").decode(), {"n": 1}, {"n": 2}]
        common = {"sender": device["deviceId"], "properties": {"line": "7"}, "recent": True}
        wanted = [{**common, "body": body} for body in bodies]
        wanted[1]["properties"] = {"line": "7", "$bodyEncoding": "base64"}
        equal(sorted(server.rows(query), key=str), sorted(wanted, key=str), "rows")
        [letter] = dead_letters("all")
        assert "SQLSTATE 54001" in letter["reason"], letter["reason"]


@case("routing.postgres.columns", "lone")
def columns():
    """Selected fields are columns. A wrong column stops the endpoint, and a wrong row becomes a dead letter."""
    device = runner.device(prefix="pg-columns")
    select = "$item.n AS n, $item.kw AS kw, $body.site AS site"
    routes = [route(device, name, each="$body.readings", select=select) for name in ("power", "unique")]
    with postgres() as server:
        server.execute(
            "CREATE SCHEMA plant;"
            'CREATE TABLE plant."Power" (id serial, n int, kw real CONSTRAINT sane CHECK (kw < 9));'
            "CREATE TABLE plant.sites (site text PRIMARY KEY DEFAULT 'none', n int, kw text);"
            "GRANT USAGE, CREATE ON SCHEMA plant TO hub; GRANT INSERT ON ALL TABLES IN SCHEMA plant TO hub;"
            "GRANT USAGE ON ALL SEQUENCES IN SCHEMA plant TO hub"
        )
        unique = {**server.endpoint("plant.sites"), "onConflict": "ignore"}
        with routing(routes, {"power": server.endpoint("plant.Power"), "unique": unique}):
            readings = [{"n": 1, "kw": 1.5}, {"n": 2, "kw": 10}, {"n": 3, "kw": "much"}, {"n": 4, "kw": "2.5"}]
            send(device, {"site": AWKWARD, "readings": readings}, {"readings": [{"n": 5}]})
            wait_for_error("power", 'column "site"')
            server.execute("ALTER TABLE plant.\"Power\" ADD site text DEFAULT 'none'")

            def rows():
                return [tuple(row.values()) for row in server.rows('SELECT n, kw, site FROM plant."Power" ORDER BY id')]

            stored = [(1, 1.5, AWKWARD), (4, 2.5, AWKWARD), (5, None, "none")]
            until("the valid rows", lambda: len(rows()) >= 3)
            equal(rows(), stored, "rows")
            letters = {letter["reason"].split("SQLSTATE ")[1][:5]: letter["id"] for letter in dead_letters("power")}
            equal(sorted(letters), ["22P02", "23514"], "the reasons of the dead letters")
            server.execute('ALTER TABLE plant."Power" DROP CONSTRAINT sane')
            expect("POST", "/routing/endpoints/power/dead-letters/resend", body={"ids": [letters["23514"]]})
            until("the resent row", lambda: len(rows()) >= 4)
            equal(rows(), [*stored, (2, 10, AWKWARD)], "rows")

            query = "SELECT n FROM plant.sites ORDER BY n"
            until("the rows with unique keys", lambda: len(server.rows(query)) >= 2)
            equal((server.rows(query), dead_letters("unique")), ([{"n": 1}, {"n": 5}], []), "ignored conflicts")


@case("routing.postgres.upsert", "lone")
def upsert():
    """Devices of several partitions feed the same keys. No resend or replay brings back an old value."""
    devices = [runner.device(prefix="pg-latest") for _ in range(4)]
    condition = " OR ".join(route(device, "")["condition"] for device in devices)
    fields = {"condition": condition, "select": "$body.tag AS tag, $body.v AS v, $body.unit AS unit, $body.at AS at"}
    with postgres() as server:
        server.execute(
            "CREATE TABLE latest (tag text PRIMARY KEY, v int CONSTRAINT sane CHECK (v < 900), unit text,"
            " at timestamptz, fleetline_version bigint[]);"
            "CREATE TABLE timed (tag text PRIMARY KEY, v int, unit text, at timestamptz, fleetline_version bigint[]);"
            "INSERT INTO latest VALUES ('a', -1);"
            "GRANT CREATE ON SCHEMA public TO hub; GRANT SELECT, INSERT, UPDATE ON latest, timed TO hub"
        )
        latest = {**server.endpoint("latest"), "upsertKey": ["tag"]}
        timed = {**server.endpoint("timed"), "upsertKey": ["tag"], "timeField": "at"}

        def rows(table):
            return [tuple(row.values()) for row in server.rows(f"SELECT tag, v, unit FROM {table} ORDER BY tag")]

        def delivered():
            return get("/routing/endpoints/latest")["delivered"]

        routes = [{**route(devices[0], name), **fields} for name in ("latest", "timed")]
        with routing(routes, {"latest": latest, "timed": timed}):
            send(devices[0], {"tag": "a", "v": 999, "at": 1_700_000_999})
            [letter] = until("the refused row", lambda: dead_letters("latest"))
            for number, device in enumerate(devices):
                at = 1_700_000_100 - number
                bodies = [{"tag": tag, "v": 10 * number + step, "at": at} for step in range(3) for tag in "ab"]
                send(device, {"tag": "b", "unit": "kW", "at": at}, *bodies)
                until("the newest values", lambda v=10 * number + 2: rows("latest") == [("a", v, None), ("b", v, "kW")])
            newest = rows("latest")
            until("the rows with the latest times", lambda: rows("timed") == [("a", 999, None), ("b", 2, "kW")])

            until("all messages are counted", lambda: delivered() >= 28)
            before = delivered()
            server.execute("ALTER TABLE latest DROP CONSTRAINT sane")
            expect("POST", "/routing/endpoints/latest/dead-letters/resend", body={"ids": [letter["id"]]})
            until("the resent message", lambda: delivered() > before)
            equal(rows("latest"), newest, "the rows after a resend")

            server.execute(
                "CREATE TABLE written (v int); GRANT INSERT ON written TO hub;"
                "CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql"
                " AS 'BEGIN INSERT INTO written VALUES (NEW.v); RETURN NEW; END';"
                "CREATE TRIGGER note AFTER UPDATE ON latest FOR EACH ROW EXECUTE FUNCTION note()"
            )
            expect("POST", "/routing/endpoints/latest/replay", body={"sinceMs": 3_600_000})
            until("the replay of all 29 messages", lambda: delivered() >= 2 * 29)
            equal(server.rows("SELECT DISTINCT v FROM written"), [{"v": 32}], "the values that the replay has written")


def wait_until_delivered(endpoints, count):
    def is_delivered():
        return all(get(f"/routing/endpoints/{name}")["delivered"] >= count for name in endpoints)

    until(f"{count} delivered messages", is_delivered)


@case("routing.postgres.upsert_orders", "lone")
def upsert_orders():
    """Messages with different fields give the same row in every order, for each type of the time column."""
    device = runner.device(prefix="pg-orders")
    updates = [{"a": 1, "b": 1, "c": 1}, {"a": 2, "c": None}, {"b": 3}, {"b": 4, "d": 4}]
    types = {"by_time": "timestamptz", "by_float": "double precision", "by_numeric": "numeric", "by_text": "text"}
    select = "$body.k, $body.at, $body.a, $body.b, $body.c, $body.d"
    with postgres() as server:
        for table, kind in types.items():
            server.execute(
                f"CREATE TABLE {table} (k int PRIMARY KEY, at {kind}, a int DEFAULT 9, b int, c int, d int,"
                " fleetline_version bigint[])"
            )
        server.execute(
            "GRANT CREATE ON SCHEMA public TO hub; GRANT SELECT, INSERT, UPDATE ON ALL TABLES IN SCHEMA public TO hub"
        )
        endpoints = {table: {**server.endpoint(table), "upsertKey": ["k"], "timeField": "at"} for table in types}
        with routing([route(device, table, select=select) for table in types], endpoints):
            orders = list(itertools.permutations(range(4)))
            for step in range(4):
                numbers = [order[step] for order in orders]
                send(device, *({"k": k, "at": 1_700_000_000.5 + n / 4, **updates[n]} for k, n in enumerate(numbers)))
                wait_until_delivered(types, len(orders) * (step + 1))
        for table in ("by_time", "by_float", "by_numeric"):
            found = server.rows(f"SELECT DISTINCT a, b, c, d, at = (SELECT max(at) FROM {table}) AS last FROM {table}")
            equal(found, [{"a": 2, "b": 4, "c": None, "d": 4, "last": True}], table)
        query = "SELECT DISTINCT b, d, a <> 9 AS has_a FROM by_text"
        equal(server.rows(query), [{"b": 4, "d": 4, "has_a": True}], "the rows with times as texts")


@case("routing.postgres.upsert_clocks", "lone")
def upsert_clocks():
    """A time in the future is a dead letter, and a row that already has such a time takes its next message."""
    device = runner.device(prefix="pg-clocks")
    now = int(time.time())
    ahead = now + 23 * 86_400
    types = {"by_time": ("timestamptz", "to_timestamp({})"), "by_number": ("bigint", "{}::bigint * 1000")}
    with postgres() as server:
        server.execute("GRANT CREATE ON SCHEMA public TO hub")
        for table, (kind, value) in types.items():
            version = f"'{{{now * 1000},0,0,0}}'"
            server.execute(
                f"CREATE TABLE {table} (k text PRIMARY KEY, at {kind}, v int, fleetline_version bigint[]);"
                f"INSERT INTO {table} VALUES ('frozen', {value.format(ahead)}, 0, {version}),"
                f" ('newer', {value.format(now + 60)}, 0, {version}); GRANT SELECT, INSERT, UPDATE ON {table} TO hub"
            )
        endpoints = {table: {**server.endpoint(table), "upsertKey": ["k"], "timeField": "at"} for table in types}
        with routing([route(device, table, select="$body.k, $body.at, $body.v") for table in types], endpoints):
            send(device, {"k": "odd", "at": ahead * 1000, "v": 1})
            send(device, *({"k": k, "at": now * 1000, "v": 2} for k in ("odd", "frozen", "newer")))
            wait_until_delivered(types, 3)
            for table in types:
                [letter] = dead_letters(table)
                assert "more than a day" in letter["reason"], letter["reason"]
                rows = {row["k"]: row["v"] for row in server.rows(f"SELECT k, v FROM {table}")}
                equal(rows, {"odd": 2, "frozen": 2, "newer": 0}, table)


@case("routing.postgres.upsert_columns", "lone")
def upsert_columns():
    """A message that is delivered late still sets its own columns, also in rows with one version for all columns."""
    device = runner.device(prefix="pg-late")
    with postgres() as server:
        server.execute(
            "CREATE DOMAIN state AS text CONSTRAINT sane CHECK (VALUE <> 'ON');"
            "CREATE TABLE plugs (k text PRIMARY KEY, power state, watts int, fleetline_version bigint[]);"
            "INSERT INTO plugs VALUES ('earlier', 'OFF', 0, '{1,0,0,0}');"
            "INSERT INTO plugs VALUES ('later', 'OFF', NULL, '{9000000000000,0,0,0}');"
            "GRANT CREATE ON SCHEMA public TO hub; GRANT SELECT, INSERT, UPDATE ON plugs TO hub"
        )
        routes = [route(device, "plugs", select="$body.k, $body.power, $body.watts")]
        with routing(routes, {"plugs": {**server.endpoint("plugs"), "upsertKey": ["k"]}}):
            keys = ["earlier", "later", "new"]
            send(device, *({"k": k, "power": "ON", "watts": 1} for k in keys), *({"k": k, "watts": 60} for k in keys))
            wait_until_delivered(["plugs"], 3)
            server.execute("ALTER DOMAIN state DROP CONSTRAINT sane")
            ids = [letter["id"] for letter in dead_letters("plugs")]
            expect("POST", "/routing/endpoints/plugs/dead-letters/resend", body={"ids": ids})
            wait_until_delivered(["plugs"], 6)
        rows = [tuple(row.values()) for row in server.rows("SELECT k, power, watts FROM plugs ORDER BY k")]
        equal(rows, [("earlier", "ON", 60), ("later", "OFF", 60), ("new", "ON", 60)], "rows")


@case("routing.postgres.defaults", "lone")
def defaults():
    """Rows with different fields are inserted by one statement, in order, and with the defaults of their columns."""
    device = runner.device(prefix="pg-defaults")
    select = "$item.n, $item.kw, $item.code, $item.token, $item.id, $item.site"
    with postgres() as server:
        server.execute(
            "CREATE DOMAIN site AS text NOT NULL DEFAULT 'a';"
            "CREATE TABLE mixed (place serial, n int, kw real, code char(3) DEFAULT 'abc', token text DEFAULT random(),"
            " id int GENERATED BY DEFAULT AS IDENTITY, site site);"
            "GRANT CREATE ON SCHEMA public TO hub; GRANT INSERT ON mixed TO hub; GRANT USAGE ON mixed_place_seq TO hub"
        )
        with routing([route(device, "mixed", each="$body.all", select=select)], {"mixed": server.endpoint("mixed")}):
            fields = [{"kw": 1.5}, {"code": None}, {"code": "xyz", "token": "t"}, {}, {"id": 70, "site": "b"}]
            send(device, {"all": [{"n": n, **more} for n, more in enumerate(fields)]})
            wait_until_delivered(["mixed"], len(fields))
        rows = [tuple(row.values()) for row in server.rows("SELECT n, kw, code, id, site FROM mixed ORDER BY place")]
        shared = [(0, 1.5, "abc", 1, "a"), (1, None, None, 2, "a"), (2, None, "xyz", 3, "a"), (3, None, "abc", 4, "a")]
        equal(rows, [*shared, (4, None, "abc", 70, "b")], "rows")
        counts = "count(DISTINCT token) AS tokens, count(DISTINCT (xmin::text, cmin::text)) AS statements"
        equal(server.rows(f"SELECT {counts} FROM mixed"), [{"tokens": 5, "statements": 2}], "the counts")


@case("routing.postgres.large_batches", "lone")
def large_batches():
    """A large batch stores the same values with COPY as with INSERT, which a view and row security need."""
    device = runner.device(prefix="pg-large")
    tables = ["copied", "guarded", "viewed"]
    select = "$item.n, $item.note, $item.doc, $item.at"
    notes = [AWKWARD, "a\tb\r\n\\.\n", "\\N", "", None]
    items = [{"n": n, "note": notes[n % 5], "doc": [notes[n % 5]], "at": 1798510101} for n in range(600)]
    with postgres() as server:
        server.execute(
            "CREATE TABLE copied (n int CHECK (n < 1000), note text, doc jsonb, at timestamptz,"
            " command text DEFAULT split_part(current_query(), ' ', 1));"
            "CREATE TABLE guarded (LIKE copied INCLUDING ALL); CREATE TABLE hidden (LIKE copied INCLUDING ALL);"
            "ALTER TABLE guarded ENABLE ROW LEVEL SECURITY; CREATE POLICY anyone ON guarded USING (true);"
            "CREATE VIEW viewed AS SELECT * FROM hidden;"
            "GRANT CREATE ON SCHEMA public TO hub; GRANT INSERT ON copied, guarded, viewed TO hub"
        )
        routes = [route(device, table, each="$body.all", select=select) for table in tables]
        with routing(routes, {table: server.endpoint(table) for table in tables}):
            send(device, {"all": items})
            wait_until_delivered(tables, len(items))
            for table, command in zip(tables, ["COPY", "INSERT", "INSERT"], strict=True):
                query = f"SELECT n, note, doc, extract(epoch FROM at)::bigint AS at, command FROM {table} ORDER BY n"
                equal(server.rows(query), [{**item, "command": command} for item in items], table)
            send(device, {"all": [*items, {**items[0], "n": 1000}]})
            wait_until_delivered(tables, 2 * len(items))
            [letter] = until("the dead letter", lambda: dead_letters("copied"))
            assert "SQLSTATE 23514" in letter["reason"], letter["reason"]
            equal(server.rows("SELECT count(*) AS rows FROM copied"), [{"rows": 2 * len(items)}], "rows")


@case("routing.postgres.partitions", "lone")
def partitions():
    """A row waits for its partition, while the rows of other senders are stored."""
    early, other = runner.device(prefix="pg-early"), runner.device(prefix="pg-other")
    routes = [{**route(device, "daily", select="$body.day"), "name": device["deviceId"]} for device in (early, other)]
    with postgres() as server:
        server.execute(
            "CREATE TABLE daily (day int) PARTITION BY LIST (day);"
            "CREATE TABLE first PARTITION OF daily FOR VALUES IN (1);"
            "GRANT CREATE ON SCHEMA public TO hub; GRANT INSERT ON daily TO hub"
        )
        with routing(routes, {"daily": server.endpoint("daily")}):
            send(early, {"day": 2})
            wait_for_error("daily", "no partition")
            send(other, {"day": 1})
            wait_until_delivered(["daily"], 1)
            equal(dead_letters("daily"), [], "dead letters")
            server.execute("CREATE TABLE second PARTITION OF daily FOR VALUES IN (2)")
            wait_until_delivered(["daily"], 2)
        equal(server.rows("SELECT day FROM daily ORDER BY day"), [{"day": 1}, {"day": 2}], "rows")


@case("routing.postgres.times", "lone")
def times():
    """The server's time zone and date style apply only to an endpoint that asks for them."""
    device = runner.device(prefix="pg-times")
    options = {"plain": {}, "local": {"timeZone": "server", "dateOrder": "server", "localTimestamps": True}}
    tables = list(options)
    with postgres() as server:
        server.execute(
            "CREATE TABLE plain (place serial, plain timestamp, zoned timestamptz);"
            "CREATE TABLE local (LIKE plain INCLUDING ALL);"
            "ALTER ROLE hub SET timezone = 'Europe/Berlin'; ALTER ROLE hub SET datestyle = 'ISO, DMY';"
            "GRANT CREATE ON SCHEMA public TO hub; GRANT INSERT ON plain, local TO hub;"
            "GRANT USAGE ON plain_place_seq TO hub"
        )
        routes = [route(device, table, select="$body.t AS plain, $body.t AS zoned") for table in tables]
        with routing(routes, {table: {**server.endpoint(table), **options[table]} for table in tables}):
            send(device, *({"t": t} for t in ["01.07.2026 12:00", "2026-07-01T12:00+02:00", "2026-07-01 12:00"]))
            wait_until_delivered(["plain"], 2)
            wait_until_delivered(["local"], 3)
            [letter] = dead_letters("plain")
            assert "ambiguous" in letter["reason"], letter["reason"]
        shown = "to_char(plain, 'MM-DD HH24') || to_char(zoned AT TIME ZONE 'UTC', ', MM-DD HH24') AS t"
        found = [[row["t"] for row in server.rows(f"SELECT {shown} FROM {table} ORDER BY place")] for table in tables]
        equal(found, [["07-01 10, 07-01 10", "07-01 12, 07-01 12"], ["07-01 12, 07-01 10"] * 3], "the times")


@case("routing.postgres.values", "lone")
def values():
    """Values arrive unchanged in columns of their types, and an unreadable body becomes a dead letter."""
    device = runner.device(prefix="pg-values")
    routes = [
        route(device, "fields", select="$body.version, $body.sim, $body.n, $body.at"),
        route(device, "bodies", select="$body AS payload"),
    ]
    with postgres() as server:
        server.execute(
            "CREATE DOMAIN required AS text NOT NULL; CREATE DOMAIN whole AS int; CREATE TABLE bodies (payload bytea);"
            "CREATE TABLE fields (version text, sim numeric, n whole, at timestamptz, site required DEFAULT 'a');"
            "GRANT CREATE ON SCHEMA public TO hub; GRANT INSERT ON fields, bodies TO hub"
        )
        with routing(routes, {name: server.endpoint(name) for name in ("fields", "bodies")}):
            sent = [b"\xff\x00", b'{"version": 1.10, "sim": 89490200001234567890, "n": 1.0, "at": 1798510101}']
            send(device, *sent)
            query = "SELECT version, sim::text, n, extract(epoch FROM at)::bigint AS at, site FROM fields"
            wanted = {"version": "1.10", "sim": "89490200001234567890", "n": 1, "at": 1798510101, "site": "a"}
            equal(until("the row", lambda: server.rows(query)), [wanted], "fields")
            [letter] = until("the dead letter", lambda: dead_letters("fields"))
            assert "not JSON" in letter["reason"], letter["reason"]
            payloads = "SELECT encode(payload, 'hex') AS hex FROM bodies"
            until("the bodies", lambda: len(server.rows(payloads)) >= 2)
            equal({bytes.fromhex(row["hex"]) for row in server.rows(payloads)}, set(sent), "bodies")


# Holds each commit while the table `gate` has a row.
GATED_TABLE = """
CREATE TABLE numbers (n int); CREATE TABLE gate (); INSERT INTO gate DEFAULT VALUES;
CREATE FUNCTION pass_gate() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN WHILE EXISTS (SELECT FROM gate) LOOP PERFORM pg_sleep(0.05); END LOOP; RETURN NULL; END $$;
CREATE CONSTRAINT TRIGGER gated AFTER INSERT ON numbers INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION pass_gate();
GRANT CREATE ON SCHEMA public TO hub; GRANT SELECT, INSERT ON numbers, gate TO hub
"""


@case("cluster.routing.postgres.failover", "cluster")
def failover():
    """The leader is killed during a commit, which succeeds later. The next leader must not add its rows again."""
    device = runner.device(prefix="pg-failover")
    counter = itertools.count()

    def acknowledged():
        numbers = list(itertools.islice(counter, 50))
        return try_send(device, *({"n": number} for number in numbers)) and numbers

    with postgres() as server:
        server.execute(GATED_TABLE)
        with routing([route(device, "numbers", select="$body.n AS n")], {"numbers": server.endpoint("numbers")}):
            sent = until("a batch is acknowledged", acknowledged)
            until("a commit waits", lambda: server.rows("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"))
            leader = runner.leader(device=device["deviceId"])
            runner.target(node=(leader + 1) % 3)
            runner.kill(node=leader)
            server.execute("DELETE FROM gate")
            sent += until("a batch is acknowledged by the next leader", acknowledged)

            def stored():
                return [row["n"] for row in server.rows("SELECT n FROM numbers")]

            until("every acknowledged message is a row", lambda: set(sent) <= set(stored()))
            numbers = stored()
            equal(sorted(numbers), sorted(set(numbers)), "the rows")


@case("routing.influxdb.points", "lone")
def points():
    """Messages of one millisecond stay apart, and text stays text. A field of the wrong type becomes a dead letter."""
    device = runner.device(prefix="influx")
    select = "$body.site AS site, $body.n AS n, $body.kw AS kw, $body.note AS note"
    with influxdb() as server:
        plain = {"kind": "influxdb", "url": f"{server.url}/write?db=plant"}
        power = {**plain, "measurement": "power of ${line}", "tags": ["site"], "integers": ["n"]}
        with routing([route(device, "points", select=select), route(device, "raw")], {"points": power, "raw": plain}):
            bodies = [{"site": AWKWARD, "n": n, "kw": n + 0.5 * (n % 2), "note": AWKWARD + "\\"} for n in range(200)]
            send(device, *bodies)
            wait_for_error("points", "database not found")
            server.query("CREATE DATABASE plant")
            query = 'SELECT * FROM "power of 7"'
            until("the points", lambda: len(server.query(query)) >= 200)
            send(device, {"n": 200, "kw": "much"}, {"n": 201, "kw": 1, "more": {"on": True}})
            until("the last point", lambda: server.query(f"{query} WHERE n = 201"))
            [letter] = until("the dead letter", lambda: dead_letters("points"))
            assert "field type conflict" in letter["reason"], letter["reason"]
            found = sorted(server.query(query), key=lambda point: point["n"])
            wanted = [*bodies, {"site": None, "n": 201, "kw": 1, "note": None}]
            equal([{name: point[name] for name in bodies[0]} for point in found], wanted, "points")
            assert {"fieldKey": "n", "fieldType": "integer"} in server.query('SHOW FIELD KEYS FROM "power of 7"')

            [point] = until("a nested field", lambda: server.query("SELECT sender, more_on FROM telemetry"))
            equal((point["sender"], point["more_on"]), (device["deviceId"], True), "a message without select")


@case("routing.influxdb.victoria_metrics", "lone")
def samples():
    """Each field becomes a time series, and tags become its labels."""
    device = runner.device(prefix="victoria")
    select = "$body.site AS site, $body.at AS at, $body.n AS n, $body.kw AS kw, $body.on AS running"
    with victoria_metrics() as server:
        fields = {"measurement": "power", "tags": ["site"], "integers": ["n"], "timeField": "at"}
        endpoint = {"kind": "influxdb", "url": f"{server.url}/write", **fields}
        with routing([route(device, "samples", select=select)], {"samples": endpoint}):
            # The server drops samples that are older than its retention.
            now_ms = time.time_ns() // 1_000_000
            times = [now_ms - 2000, now_ms - 1000]
            bodies = [{"site": AWKWARD, "at": at, "n": n, "kw": n + 0.5, "on": n > 0} for n, at in enumerate(times)]
            send(device, *bodies)

            def all_samples():
                found = {
                    (series["metric"]["__name__"], series["metric"]["site"], at, value)
                    for series in server.series('{__name__=~"power_.*"}')
                    for at, value in zip(series["timestamps"], series["values"], strict=True)
                }
                return len(found) >= 6 and found

            values = {"power_n": [0, 1], "power_kw": [0.5, 1.5], "power_running": [0, 1]}
            wanted = {(name, AWKWARD, *sample) for name in values for sample in zip(times, values[name], strict=True)}
            equal(until("the samples", all_samples), wanted, "samples")


main()
