"""Scenarios of 3.1 and 3.2: who is let in and how others hear that they aren't, client ids, takeover, keep-alive."""

import secrets
import string
import time

from kit import equal

from .stage import Stage, shows
from .wire import PING, Kind, P, Will

TAKEN_OVER = 0x8E


@shows("3.1.4-4 3.2.0-1 3.12.4-1 7.0.0-2", "3.1.4-5 3.2.0-1 3.2.0-2 3.2.2-1 3.12.4-1")
def connack_is_first(s: Stage) -> None:
    """Also for a client that doesn't wait for it, and that has nothing but a name and a password."""
    client = s.open()
    client.send(s.hello(), PING, s.wire.subscribe((s.topic, 1)))
    equal(client.connack.code, 0, "CONNACK")
    equal({client.read().kind for _ in range(2)}, {Kind.PINGRESP, Kind.SUBACK}, "answers")
    s.nothing_more(client)


@shows("7.1.1-1", "4.2-1")
def byte_by_byte(s: Stage) -> None:
    reader, client = s.reader(), s.open()
    for byte in s.hello() + s.wire.publish(s.topic, "x" * 130):
        client.link.send(bytes([byte]))
    equal(client.connack.code, 0, "CONNACK")
    reader.gets("x" * 130)


@shows("", "3.1.2-28 4.12.0-6")
def capabilities(s: Stage) -> None:
    """CONNACK has nothing that wasn't asked for, and excuses the server from nothing."""
    for more in ([], [(P.WANTS_RESPONSE_INFO, 0)]):
        answer = s.connect(more=more).connack
        equal(answer.all(P.RESPONSE_INFO) + answer.all(P.METHOD) + answer.all(P.QOS_MAX), [], "in CONNACK")
        for name in (P.HAS_RETAINED, P.HAS_WILDCARDS, P.HAS_SUBSCRIPTION_IDS, P.HAS_SHARES):
            equal(answer.number(name, 1), 1, name.name)


@shows("3.1.2-1", "3.1.2-1")
def another_protocol(s: Stage) -> None:
    client = s.open()
    client.send(s.hello(protocol="HTTP"))
    client.ends()


@shows("3.1.2-2", "", 3)
@shows("3.1.2-2", "3.1.2-2", 6)
def another_version(s: Stage, level: int) -> None:
    client = s.open()
    client.send(s.hello(level=level))
    client.ends(None if s.is_5 else 1)


@shows("3.2.2-4 3.2.2-5", "3.1.4-2 3.2.2-6 3.2.2-7 3.2.2-8 3.14.0-1 4.13.2-1")
def wrong_password(s: Stage) -> None:
    """It hears nothing of the session, and takes it from nobody."""
    owner, client = s.keep().subscribe(s.all), s.open()
    client.send(s.hello("kept", clean=False, password="wrong"))
    assert client.ends(), "no CONNACK"
    s.nothing_more(owner)


@shows("3.1.4-5", "3.1.4-6")
def nothing_behind_a_refusal(s: Stage) -> None:
    reader, client = s.reader(), s.open()
    client.send(s.hello("a", password="wrong", will=Will(s.topic)), s.wire.publish(s.topic))
    client.ends()
    s.nothing_more(reader, s.connect("a"))


@shows("3.1.3-5", "3.1.3-5")
def ids_that_all_take(s: Stage) -> None:
    """Every letter and digit in ids of 23 bytes, and one of a single byte, which differs by version."""
    signs = string.digits + string.ascii_letters
    for at in range(0, len(signs), 11):
        s.connect(client=(s.name + signs[at : at + 11]).ljust(23, "0")).leave()
    s.connect(client=secrets.choice(string.ascii_uppercase if s.is_5 else string.ascii_lowercase)).leave()


@shows("3.1.3-6", "3.1.3-6")
def empty_ids_differ(s: Stage) -> None:
    first = s.connect(client="").subscribe(s.all)
    s.nothing_more(first, s.connect(client=""))


@shows("", "3.1.3-7 3.2.2-16")
def assigned_id(s: Stage) -> None:
    """It is new, and names the session from then on."""
    first, second = s.keep(client="").subscribe(s.all), s.connect(client="")
    ids = first.connack.all(P.ASSIGNED_ID) + second.connack.all(P.ASSIGNED_ID)
    assert len(set(ids)) == 2 and all(ids), f"assigned ids: {ids}"
    first.leave()
    second.publish(s.topic, "meanwhile")
    s.resume(client=ids[0]).gets("meanwhile")


@shows("3.1.3-7 3.1.3-8", "")
def empty_id_of_a_kept_session(s: Stage) -> None:
    client = s.open()
    client.send(s.hello(client="", clean=False))
    client.ends(2)


@shows("3.1.3-9", "3.1.3-8")
def refused_id(s: Stage) -> None:
    """The hub takes 256 bytes."""
    client = s.open()
    client.send(s.hello(client=s.name.ljust(257, "a")))
    client.ends(0x85 if s.is_5 else 2)


@shows("3.1.4-2", "3.1.4-3 3.14.2-1 3.14.2-2 3.14.4-1 3.14.4-2 4.13.2-1")
def takeover(s: Stage) -> None:
    first, second = s.keep().subscribe(s.all), s.resume()
    first.ends(TAKEN_OVER if s.is_5 else None)
    s.nothing_more(second)
    s.connect("kept")
    second.ends(TAKEN_OVER if s.is_5 else None)


@shows("3.1.2-24", "3.1.2-22 3.2.2-22")
def silence_ends(s: Stage) -> None:
    """As a broken network does, so with the will; and not before its time."""
    reader, begun = s.reader(), time.monotonic()
    client = s.connect(keep_alive=2, will=Will(s.topic))
    equal(client.connack.all(P.KEEP_ALIVE), [], "the server's keep-alive")
    client.ends()
    assert time.monotonic() - begun > 2.9, "ended before one and a half times the keep-alive"
    reader.gets("will")


@shows("3.1.2-24 3.12.4-1", "3.1.2-22 3.12.4-1", "pings")
@shows("3.1.2-24", "3.1.2-22", "messages")
def kept_alive_by(s: Stage, what: str) -> None:
    heard = time.monotonic()
    client = s.connect(keep_alive=2 * s.pace)
    for _ in range(7):
        time.sleep(s.pace / 2)
        sent = time.monotonic()
        try:
            if what == "pings":
                client.ping()
            else:
                client.publish(s.topic, "alive")
        except AssertionError:
            s.in_time(heard, 3 * s.pace)
            raise
        heard = sent
