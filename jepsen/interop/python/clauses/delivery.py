"""Scenarios of 4.3 to 4.6: the steps of QoS 1 and 2 in both directions, what is sent again, and order.

No node dies here: what holds then is shown by `cluster.topics.paho.failover`.
"""

import time

from kit import equal

from .client import Client
from .sessions import EXPIRED_S
from .stage import Stage, shows
from .wire import FAILED, NOT_AUTHORIZED, Kind, P

ENDS = ("a good-bye", "a break", "a takeover")
# Messages on their way at a time; few enough for any server's window.
SOME = 12


def back_after(s: Stage, client: Client, end: str) -> Client:
    """The next connection of the kept session, after one of `ENDS`."""
    if end == "a good-bye":
        client.leave()
    elif end == "a break":
        client.vanish()
    return s.resume()


def spread(s: Stage) -> list[str]:
    """Topics that differ in their second level, and so lie in several partitions."""
    return [f"{s.root}-{number % 6}" for number in range(SOME)]


@shows("2.3.1-4 4.3.2-1 4.3.3-1", "2.2.1-4 4.3.2-1 4.3.2-2 4.3.3-1 4.3.3-2")
def new_messages_have_free_ids(s: Stage) -> None:
    reader, writer, ids = s.reader(2), s.connect(), set()
    for number in range(SOME):
        writer.publish(s.topic, str(number), qos := 1 + number % 2)
        ids.add(reader.holds(str(number), qos=qos, dup=False).id)
    equal(len(ids - {0}), SOME, "different ids")


@shows("2.3.1-6 4.3.2-2", "2.2.1-5 4.3.2-4 4.3.2-5")
def id_is_free_after_puback(s: Stage) -> None:
    reader, writer = s.reader(), s.connect()
    for dup in (False, True, False):
        writer.send(s.wire.publish(s.topic, "same", id=0xFFFF, dup=dup))
        writer.expect(Kind.PUBACK, 0xFFFF)
    writer.publish(s.topic, "marker")
    equal([one.text for one in reader.before("marker")], ["same"] * 3, "messages")


@shows("2.3.1-6 4.3.3-2", "2.2.1-5 4.3.3-8 4.3.3-10 4.3.3-11 4.3.3-12")
def id_is_one_message_until_pubrel(s: Stage) -> None:
    reader, writer = s.reader(), s.connect()
    for payload in ("first", "second"):
        for dup in (False, True, True):
            writer.send(s.wire.publish(s.topic, payload, 2, 7, dup=dup))
            assert writer.expect(Kind.PUBREC, 7).code < FAILED, "a repetition is refused"
        writer.release(7)
    writer.publish(s.topic, "marker")
    equal([one.text for one in reader.before("marker")], ["first", "second"], "messages")


def repeated_by_the_client_after(s: Stage, end: str) -> None:
    """PUBLISH, then PUBREL, each again on a new connection; then the id is free."""
    reader, writer = s.reader(), s.keep()
    for dup in (False, True):
        writer.send(s.wire.publish(s.topic, "first", 2, 7, dup=dup))
        writer.expect(Kind.PUBREC, 7)
        writer = back_after(s, writer, end)
    writer.release(7)
    writer = back_after(s, writer, end)
    writer.release(7)
    writer.send(s.wire.publish(s.topic, "second", 2, 7))
    writer.expect(Kind.PUBREC, 7)
    writer.release(7)
    writer.publish(s.topic, "marker")
    equal([one.text for one in reader.before("marker")], ["first", "second"], "messages")


@shows("3.1.2-6", "3.1.2-4")
def id_is_free_in_a_new_session(s: Stage) -> None:
    reader, writer = s.reader(), s.keep()
    writer.send(s.wire.publish(s.topic, "old", 2, 7))
    writer.expect(Kind.PUBREC, 7)
    writer.leave()
    writer = s.connect("kept")
    writer.send(s.wire.publish(s.topic, "new", 2, 7))
    writer.expect(Kind.PUBREC, 7)
    writer.release(7)
    writer.publish(s.topic, "marker")
    equal([one.text for one in reader.before("marker")][-1:], ["new"], "the last message")


@shows("", "3.5.2-1 4.3.3-9")
def id_is_free_after_a_refusal(s: Stage) -> None:
    reader, writer = s.reader(), s.connect()
    writer.send(s.wire.publish(s.forbidden, "refused", 2, 7))
    equal(writer.expect(Kind.PUBREC, 7).code, NOT_AUTHORIZED, "PUBREC")
    writer.send(s.wire.publish(s.topic, "new", 2, 7))
    writer.expect(Kind.PUBREC, 7)
    writer.release(7)
    reader.gets("new")


def sent_again_after(s: Stage, end: str, qos: int) -> None:
    """With their ids and DUP, in their order, as often as it takes, and before what is new."""
    reader, writer, ids = s.keep().subscribe(s.all, 2), s.connect(), []
    # So that a server which counts anew doesn't hit the same ids.
    writer.publish(s.topic, "done", qos)
    reader.gets("done")
    for number in range(4):
        writer.publish(s.topic, str(number), qos)
        ids.append(reader.holds(str(number), dup=False).id)
    for is_last in (False, True):
        reader.ping()
        reader = back_after(s, reader, end)
        if is_last:
            writer.publish(s.topic, "new", qos)
        for number, id in enumerate(ids):
            reader.holds(str(number), id=id, qos=qos, dup=True)
    reader.holds("new", dup=False)


def released_again_after(s: Stage, end: str) -> None:
    """PUBREL until PUBCOMP, and never the message."""
    reader, writer = s.keep().subscribe(s.all, 2), s.connect().publish(s.topic, "once", 2)
    id = reader.holds("once").id
    reader.answer(Kind.PUBREC, id)
    reader.expect(Kind.PUBREL, id)
    reader = back_after(s, reader, end)
    equal(reader.expect(Kind.PUBREL, id).code, 0, "PUBREL")
    writer.publish(s.topic, "marker")
    assert reader.gets("marker").id != id, "a new message has the id of one that isn't complete"
    reader.answer(Kind.PUBCOMP, id)
    reader.leave()
    s.nothing_more(reader := s.resume(), writer)
    equal(reader.early, [], "after PUBCOMP")


for _end in ENDS:
    shows("4.3.3-2", "3.7.2-1 4.3.3-10 4.3.3-11 4.3.3-12", _end)(repeated_by_the_client_after)
    shows("2.3.1-4 3.3.1-1 4.3.2-1 4.4.0-1 4.6.0-1", "3.3.1-1 4.3.2-3 4.4.0-1 4.6.0-5", _end, 1)(sent_again_after)
    shows("2.3.1-4 3.3.1-1 4.3.3-1 4.4.0-1 4.6.0-1", "3.3.1-1 4.3.3-3 4.4.0-1 4.6.0-5", _end, 2)(sent_again_after)
    shows("4.3.3-1 4.4.0-1", "3.6.2-1 4.3.3-4 4.3.3-5 4.3.3-6 4.4.0-1", _end)(released_again_after)


@shows("4.3.2-1 4.4.0-1", "4.3.2-3 4.4.0-1")
def only_what_is_open_is_sent_again(s: Stage) -> None:
    """A message of QoS 2 stays open while later ones of QoS 1 are done."""
    reader, writer = s.keep().subscribe(s.all, 2), s.connect().publish(s.topic, "open", 2)
    message = reader.holds("open")
    writer.publish(s.topic, "done")
    reader.gets("done")
    reader.leave()
    back = s.resume()
    back.gets("open", id=message.id, dup=True)
    s.nothing_more(back, writer)


@shows("3.3.1-3 4.3.2-1", "3.3.1-3 4.3.2-2")
def what_has_waited_is_no_repetition(s: Stage) -> None:
    s.keep().subscribe(s.all).leave()
    s.connect().publish(s.topic, "waited")
    s.resume().gets("waited", dup=False)


@shows("4.4.0-1", "4.4.0-1", 1)
@shows("4.4.0-1", "4.4.0-1", 2)
def retained_is_sent_again_qos(s: Stage, qos: int) -> None:
    writer = s.connect().publish(s.topic, "held", qos, retain=True)
    reader = s.keep().subscribe(s.all, 2)
    message = reader.holds("held")
    reader.leave()
    back = s.resume()
    writer.publish(s.topic, "marker")
    back.gets("held", id=message.id, qos=qos, dup=True, retain=True)
    back.gets("marker")


@shows("4.6.0-1 4.6.0-6", "", 1)
@shows("4.6.0-1 4.6.0-6", "", 2)
def sent_again_in_order_over_topics_qos(s: Stage, qos: int) -> None:
    reader, writer, sent = s.keep(), s.connect(), []
    reader.subscribe_all(*((topic, qos) for topic in set(spread(s))))
    for number, topic in enumerate(spread(s)):
        writer.publish(topic, str(number), qos)
        sent.append(reader.holds().text)
    reader.leave()
    back = s.resume()
    equal([back.holds().text for _ in sent], sent, "sent again")


@shows("", "4.4.0-1")
def nothing_is_sent_again_on_one_connection(s: Stage) -> None:
    reader, writer = s.keep().subscribe(s.all, 2), s.connect()
    for qos in (1, 2):
        writer.publish(s.topic, "open", qos)
        reader.holds("open")
    reader.subscribe(s.all, 2)
    time.sleep(3)
    s.nothing_more(reader, writer)


@shows("", "4.3.3-4 4.4.0-2")
def refused_by_the_client(s: Stage) -> None:
    """It is done: it frees the quota, isn't released and doesn't come again."""
    reader, writer = s.keep(more=[(P.RECEIVE_MAX, 1)]).subscribe(s.all, 2), s.connect()
    for qos, kind in ((2, Kind.PUBREC), (1, Kind.PUBACK)):
        writer.publish(s.topic, "unwanted", qos)
        reader.answer(kind, reader.holds("unwanted", qos=qos).id, FAILED)
    reader.ping()
    reader.leave()
    s.nothing_more(back := s.resume(), writer)
    equal(reader.early + back.early, [], "after the refusals")


@shows("", "4.3.3-7")
def no_expiry_once_sent(s: Stage) -> None:
    reader, writer = s.keep().subscribe(s.all, 2), s.connect()
    begun = time.monotonic()
    writer.publish(s.topic, "brief", 2, more=[(P.EXPIRY, 2 * s.pace)]).publish(s.topic, "marker", 2)
    message = reader.holds()
    if message.text != "brief":
        s.in_time(begun, s.pace)
    reader.leave()
    time.sleep(2 * s.pace + 1)
    s.resume().gets("brief", id=message.id, dup=True)


@shows("", "4.3.3-13")
def expired_message_is_completed(s: Stage) -> None:
    writer = s.connect()
    writer.send(s.wire.publish(s.topic, "brief", 2, 7, more=[(P.EXPIRY, 1)]))
    writer.expect(Kind.PUBREC, 7)
    time.sleep(EXPIRED_S)
    writer.send(s.wire.ack(Kind.PUBREL, 7))
    equal(writer.expect(Kind.PUBCOMP, 7).code, 0, "PUBCOMP")


@shows("4.6.0-2", "", 1)
@shows("4.6.0-3", "", 2)
def acknowledged_in_order_qos(s: Stage, qos: int) -> None:
    """Over partitions, and with a refused one, whose answer is ready first."""
    writer, topics = s.connect(), [*spread(s), s.forbidden]
    ids = range(len(topics), 0, -1)
    writer.send(*(s.wire.publish(topic, "x", qos, id) for topic, id in zip(topics, ids, strict=True)))
    equal([writer.expect(Kind.PUBACK if qos == 1 else Kind.PUBREC).id for _ in ids], list(ids), "answers")


@shows("4.6.0-4 4.6.0-6", "")
def released_in_order(s: Stage) -> None:
    """On the next connection too."""
    reader, writer = s.keep(), s.connect()
    reader.subscribe_all(*((topic, 2) for topic in set(spread(s))))
    for topic in spread(s):
        writer.publish(topic, "x", 2)
    ids = [reader.holds().id for _ in range(SOME)]
    for id in ids:
        reader.answer(Kind.PUBREC, id)
    equal([reader.expect(Kind.PUBREL).id for _ in ids], ids, "released")
    reader.leave()
    back = s.resume()
    equal([back.expect(Kind.PUBREL).id for _ in ids], ids, "released again")


@shows("4.6.0-5 4.6.0-6", "4.6.0-5 4.6.0-6", 0)
@shows("4.6.0-5 4.6.0-6", "4.6.0-5 4.6.0-6", 1)
@shows("4.6.0-5 4.6.0-6", "4.6.0-5 4.6.0-6", 2)
def order_of_each_publisher_qos(s: Stage, qos: int) -> None:
    """Two at once, neither waiting for answers."""
    reader, writers, ids = s.reader(qos), {"a": s.connect(), "b": s.connect()}, range(1, SOME + 1)
    for id in ids:
        for name, writer in writers.items():
            writer.send(s.wire.publish(s.topic, f"{name}{id}", qos, id))
    if qos == 2:
        for writer in writers.values():
            writer.send(*(s.wire.ack(Kind.PUBREL, writer.expect(Kind.PUBREC).id) for _ in ids))
    found = [reader.gets().text for _ in range(2 * SOME)]
    for name in writers:
        equal([one for one in found if one[0] == name], [f"{name}{id}" for id in ids], "messages")
