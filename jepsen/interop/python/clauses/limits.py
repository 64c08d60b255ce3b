"""Scenarios of what either end of MQTT 5 says that it takes: the size of packets (3.1.2.11) and their number (4.9).

`Client.read` fails on any packet beyond these; here the server is given cause to send one.
"""

import contextlib

from kit import equal

from .client import Client
from .links import Ended
from .stage import Stage, shows
from .wire import FAILED, PING, Kind, P, Properties

TOO_MANY, TOO_LARGE = 0x93, 0x95


def provoke(s: Stage, more: Properties) -> Client:
    """Asks for each answer that a server might want to explain."""
    client = s.connect(more=more)
    for qos, kind in ((1, Kind.PUBACK), (2, Kind.PUBREC)):
        client.send(s.wire.publish(s.forbidden, qos=qos, id=qos))
        assert client.expect(kind, qos).code >= FAILED, "a forbidden message is taken"
    client.release(8)
    client.answer(Kind.PUBREC, 9)
    client.expect(Kind.PUBREL, 9)
    client.subscribe_all((s.forbidden, 1))
    client.unsubscribe(s.topic)
    return client


@shows("", "3.1.2-29")
def no_explanations(s: Stage) -> None:
    """Messages keep their user properties all the same."""
    client, more = provoke(s, [(P.WANTS_PROBLEMS, 0)]), [(P.USER, ("a", "b"))]
    client.subscribe(s.topic).publish(s.topic, "x", more=more).gets("x", more=more)


@shows(
    "",
    "3.2.2-19 3.2.2-20 3.4.2-2 3.4.2-3 3.5.2-2 3.5.2-3 3.6.2-2 3.6.2-3 3.7.2-2 3.7.2-3 "
    "3.9.2-1 3.9.2-2 3.11.2-1 3.11.2-2 3.14.2-3 3.14.2-4",
)
def no_room_for_explanations(s: Stage) -> None:
    """There is just enough for the hub's CONNACK."""
    more = [(P.PACKET_MAX, 21)]
    client = provoke(s, more)
    client.send(s.wire.publish(s.topic, qos=3))
    assert client.ends(), "no DISCONNECT"
    client = s.open(more)
    client.send(s.hello(password="wrong", more=more))
    assert client.ends(), "no CONNACK"


@shows("", "3.1.2-24")
def no_room_for_connack(s: Stage) -> None:
    """A smaller one, a refusal or the end will do."""
    client = s.open(more := [(P.PACKET_MAX, 8)])
    client.send(s.hello(more=more))
    with contextlib.suppress(Ended):
        client.read()


@shows("", "3.1.2-24", "SUBACK")
@shows("", "3.1.2-24", "UNSUBACK")
def no_room_for(s: Stage, answer: str) -> None:
    """Leaving it out or the end will do."""
    client, filters = s.connect(more=[(P.PACKET_MAX, 24)]), [f"{s.root}/{number}" for number in range(20)]
    asked = s.wire.subscribe(*((one, 0) for one in filters)) if answer == "SUBACK" else s.wire.unsubscribe(*filters)
    client.send(asked, PING)
    with contextlib.suppress(Ended):
        client.read()


@shows("", "3.1.2-24 3.1.2-25")
def too_large_for_the_client(s: Stage) -> None:
    """To the byte. It takes nothing of the quota, others get it, and it doesn't wait for a roomier connection."""
    small = s.keep(more=[(P.PACKET_MAX, 100), (P.RECEIVE_MAX, 1)]).subscribe(s.all, 2)
    other, writer = s.reader(), s.connect()
    for qos in range(3):
        fits = "x" * (100 - len(s.wire.publish(s.topic, "", qos)))
        for payload in (fits + "x", fits):
            writer.publish(s.topic, payload, qos)
            other.gets(payload)
        small.gets(fits, size=100)
    writer.publish(s.topic, "x" * 100, retain=True)
    s.nothing_more(small.subscribe(s.all, 2), writer)
    small.leave()
    s.nothing_more(s.resume(), writer)


@shows("", "3.1.2-24 3.1.2-25")
def too_large_to_be_sent_again(s: Stage) -> None:
    """That of QoS 2 may be released instead, as the client may still hold its id."""
    reader, writer = s.keep().subscribe(s.all, 2), s.connect()
    for qos in (1, 2):
        writer.publish(s.topic, "x" * 100, qos)
        reader.holds()
    reader.leave()
    back = s.resume(more=[(P.PACKET_MAX, 100), (P.RECEIVE_MAX, 1)])
    writer.publish(s.topic, "marker")
    if (came := back.read()).kind == Kind.PUBREL:
        back.answer(Kind.PUBCOMP, came.id)
        came = back.read()
    equal((came.kind, came.text), (Kind.PUBLISH, "marker"), "the next packet")


@shows("", "3.1.2-25 3.3.2-7")
def too_large_sets_no_alias(s: Stage) -> None:
    reader = s.connect(more=[(P.PACKET_MAX, 100), (P.ALIAS_MAX, 2)]).subscribe(s.all)
    s.nothing_more(reader, s.connect().publish(s.topic, "x" * 100))


@shows("", "3.1.2-24")
def too_large_of_the_server_itself(s: Stage) -> None:
    """Of what it tells of itself the uptime fits, and longer topics don't."""
    client = s.connect(user=s.server.wide_user, more=[(P.PACKET_MAX, 36)]).subscribe("$SYS/#", 0)
    client.gets()
    client.ping()


@shows("", "3.2.2-15")
def too_large_for_the_server(s: Stage) -> None:
    client = s.connect()
    most = client.connack.number(P.PACKET_MAX)
    assert most, "no maximum packet size is told"
    # Its length is enough, and leaves nothing unread that would reset the connection.
    client.send(s.wire.publish(s.topic, bytes(most))[:100])
    client.ends(TOO_LARGE)


@shows("", "3.3.4-9 4.9.0-1 4.9.0-2", 1)
@shows("", "3.3.4-9 4.9.0-1 4.9.0-2", 2)
def quota_of_qos(s: Stage, qos: int) -> None:
    """All are stored before the first is read, and only a message's last step makes room for one more."""
    reader, writer = s.connect(more=[(P.RECEIVE_MAX, 2)]).subscribe(s.all, 2), s.connect()
    for number in range(6):
        writer.publish(s.topic, str(number), qos)
    for number in range(6):
        id = reader.holds(str(number)).id
        if qos == 2:
            reader.answer(Kind.PUBREC, id)
            reader.expect(Kind.PUBREL, id)
        reader.ping()
        reader.answer(Kind.PUBACK if qos == 1 else Kind.PUBCOMP, id)


@shows("", "3.3.4-9 4.9.0-1", 1)
@shows("", "3.3.4-9 4.9.0-1", 2)
def smaller_quota_of_the_next_connection_qos(s: Stage, qos: int) -> None:
    """It holds for what is sent again."""
    reader, writer = s.keep().subscribe(s.all, 2), s.connect()
    for number in range(4):
        writer.publish(s.topic, str(number), qos)
        reader.holds()
    reader.leave()
    back = s.resume(more=[(P.RECEIVE_MAX, 1)])
    for number in range(4):
        message = back.holds(str(number))
        back.ping()
        back.settle(message)


@shows("", "3.3.4-9", "retained")
@shows("", "3.3.4-9", "shared")
def quota_holds_for(s: Stage, what: str) -> None:
    reader, writer = s.connect(more=[(P.RECEIVE_MAX, 1)]), s.connect()
    if what == "shared":
        reader.subscribe(f"$share/g/{s.all}")
    for level in "abc":
        writer.publish(f"{s.root}/{level}", level, retain=what == "retained")
    if what == "retained":
        reader.subscribe(s.all)
    found = set()
    for _ in range(3):
        message = reader.holds()
        reader.ping()
        found.add(reader.settle(message).text)
    equal(found, set("abc"), "messages")


@shows("", "3.3.4-10 4.9.0-3")
def all_else_goes_on_without_quota(s: Stage) -> None:
    reader, other = s.connect(more=[(P.RECEIVE_MAX, 1)]).subscribe(s.topic, 2), f"{s.root}/other"
    s.connect().publish(s.topic, "first", 2).publish(s.topic, "waits", 2)
    message = reader.holds("first")
    reader.publish(other, "x", 1).publish(other, "x", 2).subscribe(other).unsubscribe(other)
    reader.ping()
    reader.settle(message)
    reader.gets("waits")


@shows("", "3.3.4-7")
def quota_of_the_server(s: Stage) -> None:
    """It takes as many as it has said, and no more. None is released, so all of them count."""
    client = s.connect()
    most = client.connack.number(P.RECEIVE_MAX)
    assert most, "no receive maximum is told"
    client.send(b"".join(s.wire.publish(s.topic, "", 2, id) for id in range(1, most + 1)))
    equal([id for id in range(1, most + 1) if client.expect(Kind.PUBREC, id).code >= FAILED], [], "refused")
    client.send(s.wire.publish(s.topic, "", 2, most + 1))
    client.ends(TOO_MANY)
