"""Scenarios of 3.3: what a message keeps on its way, retained messages, expiry, aliases, and rights to publish."""

import time

from kit import equal

from .malformed import ALIAS_INVALID
from .sessions import EXPIRED_S
from .stage import LONG_S, Stage, shows
from .wire import AS_PUBLISHED, NO_RETAINED, NOT_AUTHORIZED, PING, PROTOCOL_ERROR, RETAINED_IF_NEW, Kind, P


@shows("2.3.1-5 3.3.1-2 3.3.2-1 3.3.4-1 4.3.1-1", "2.2.1-2 2.2.2-1 3.3.1-2 3.3.2-1 3.3.4-1 4.3.1-1")
def qos_0_has_no_id_and_no_answer(s: Stage) -> None:
    reader, writer = s.reader(), s.connect().publish(s.topic, "plain", 0)
    reader.gets("plain", topic=s.topic, qos=0, dup=False, more=[])
    s.nothing_more(reader, writer)


@shows("", "1.5.5-1")
def lengths_are_short(s: Stage) -> None:
    """On both sides of where a length needs another byte."""
    reader, writer = s.reader(), s.connect()
    for length, size in ((127, 129), (128, 131), (16383, 16386), (16384, 16388)):
        payload = "x" * (length - len(s.topic) - 5)
        writer.publish(s.topic, payload)
        reader.gets(payload, size=size)


@shows("3.3.1-3", "3.3.1-3")
def dup_is_not_passed_on(s: Stage) -> None:
    reader, writer = s.reader(2), s.connect()
    writer.send(s.wire.publish(s.topic, "one", 1, 1, dup=True))
    writer.expect(Kind.PUBACK, 1)
    writer.send(s.wire.publish(s.topic, "two", 2, 2, dup=True))
    writer.expect(Kind.PUBREC, 2)
    writer.release(2)
    reader.gets("one", dup=False)
    reader.gets("two", dup=False)


@shows("3.3.5-2", "3.4.2-1")
def message_without_the_right(s: Stage) -> None:
    """It goes nowhere. Of the two ways that 3.1.1 has, the hub's is to acknowledge it."""
    reader, writer = s.connect(user=s.server.wide_user).subscribe(s.forbidden), s.connect()
    writer.send(s.wire.publish(s.forbidden))
    equal(writer.expect(Kind.PUBACK, 1).code, NOT_AUTHORIZED if s.is_5 else 0, "PUBACK")
    reader.publish(s.forbidden, "marker").gets("marker")


@shows("3.1.2-7 3.3.1-5 3.3.1-6 3.3.1-8", "3.3.1-5 3.3.1-9")
def last_retained_of_each_topic(s: Stage) -> None:
    """With its QoS, and beyond the session of its publisher."""
    writer = s.connect()
    for qos in (1, 2):
        writer.publish(f"{s.root}/{qos}", "old", retain=True).publish(f"{s.root}/{qos}", "new", qos, retain=True)
    writer.leave()
    for granted in range(3):
        reader = s.reader(granted)
        found = {(one.topic, one.qos) for one in (reader.gets("new", retain=True) for _ in range(2))}
        equal(found, {(f"{s.root}/{qos}", min(qos, granted)) for qos in (1, 2)}, "retained")
        s.nothing_more(reader)


@shows("3.3.1-6 3.3.1-8", "3.3.1-5 3.3.1-9")
def retained_just_before(s: Stage) -> None:
    """What is acknowledged lies before a subscription, also at a node that has others and hears of it late."""
    clients = [s.connect().subscribe(s.topic) for _ in range(3)]
    for number in range(18):
        writer, reader, topic = clients[number % 3], clients[number // 3 % 3], f"{s.root}/{number}"
        writer.publish(topic, "held", retain=True)
        reader.subscribe(topic).gets("held", topic=topic, retain=True)


@shows("3.3.1-7", "3.3.1-5")
def retained_of_qos_0(s: Stage) -> None:
    writer = s.connect().publish(s.topic, "old", retain=True).publish(s.topic, "new", 0, retain=True)
    writer.publish(f"{s.root}/other", "acknowledged behind it")
    s.reader().gets("new", retain=True, qos=0)


@shows("3.3.1-10 3.3.1-11", "3.3.1-6 3.3.1-7")
def empty_retained(s: Stage) -> None:
    reader, writer = s.reader(), s.connect()
    for payload in ("old", ""):
        writer.publish(s.topic, payload, retain=True)
        reader.gets(payload)
    s.nothing_more(s.reader(), writer)


@shows("3.3.1-12", "3.3.1-8")
def others_leave_retained_alone(s: Stage) -> None:
    writer = s.connect().publish(s.topic, "held", retain=True)
    writer.publish(s.topic, "passes").publish(s.topic, "").publish(f"{s.root}/other", "passes")
    reader = s.reader()
    reader.gets("held", retain=True)
    s.nothing_more(reader, writer)


@shows("3.3.1-9", "3.3.1-12", False)
@shows("", "3.3.1-13", True)
def retain_as_published(s: Stage, is_wanted: bool) -> None:
    reader, writer = s.reader(1 | AS_PUBLISHED * is_wanted), s.connect()
    for retain in (True, False):
        writer.publish(s.topic, "live", retain=retain)
        reader.gets("live", retain=retain and is_wanted)


@shows("3.8.4-3", "3.3.1-9 3.8.4-4", 0, (True, True), name="retained at each SUBSCRIBE")
@shows("", "3.3.1-10", RETAINED_IF_NEW, (True, False), name="retained at the first SUBSCRIBE")
@shows("", "3.3.1-11", NO_RETAINED, (False, False), name="retained at no SUBSCRIBE")
def retain_handling(s: Stage, option: int, comes: tuple[bool, bool]) -> None:
    writer, reader = s.connect().publish(s.topic, "held", retain=True), s.connect()
    for is_sent in comes:
        reader.subscribe(s.all, 1 | option)
        if is_sent:
            reader.gets("held", retain=True)
        s.nothing_more(reader, writer)


@shows("", "3.3.2-4 3.3.2-15 3.3.2-16 3.3.2-17 3.3.2-18 3.3.2-20")
def properties_are_passed_on(s: Stage) -> None:
    """At each QoS, to a session that was away, and as a retained message."""
    pairs = [("z", "1"), ("a", "\ufeffä"), ("z", "0"), ("", ""), ("z", "1")]
    others = [(P.FORMAT, 1), (P.CONTENT_TYPE, "Text/Ä; x"), (P.RESPONSE_TOPIC, "/r//"), (P.CORRELATION, b"\0\xff")]
    more = [*others, *((P.USER, pair) for pair in pairs)]
    reader, writer = s.reader(2), s.connect()
    writer.publish(s.topic, "x", 0, more=more).publish(s.topic, "x", 1, more=more)
    s.keep().subscribe(s.all).leave()
    writer.publish(s.topic, "x", 2, retain=True, more=more)
    for client in (reader, reader, reader, s.resume(), s.reader()):
        message = client.gets("x")
        equal(message.all(P.USER), pairs, "user properties")
        equal({one for one in message.more if one[0] != P.USER}, set(others), "other properties")


@shows("", "3.3.2-16 3.3.2-20")
def empty_properties_are_passed_on(s: Stage) -> None:
    reader, more = s.reader(), [(P.CONTENT_TYPE, ""), (P.CORRELATION, b"")]
    s.connect().publish(s.topic, "x", more=more)
    equal(set(reader.gets("x").more), set(more), "properties")


@shows("", "3.3.2-5 3.3.2-6", "a session")
@shows("", "3.3.2-5 3.3.2-6", "a topic")
def messages_age_in(s: Stage, where: str) -> None:
    s.keep().subscribe(s.all).leave()
    writer, retain, begun = s.connect(), where == "a topic", time.monotonic()
    writer.publish(f"{s.root}/a", "brief", retain=retain, more=[(P.EXPIRY, 1)])
    writer.publish(f"{s.root}/b", "lasts", retain=retain, more=[(P.EXPIRY, LONG_S)])
    time.sleep(EXPIRED_S)
    reader = s.reader() if retain else s.resume()
    age = LONG_S - reader.gets("lasts").number(P.EXPIRY)
    assert int(EXPIRED_S) <= age <= time.monotonic() - begun + 1, f"it is said to have waited {age} s"
    s.nothing_more(reader, writer)


@shows("", "3.3.2-5")
def messages_expire_behind_the_quota(s: Stage) -> None:
    reader = s.connect(more=[(P.RECEIVE_MAX, 1)]).subscribe(s.all)
    writer = s.connect().publish(s.topic, "first").publish(s.topic, "brief", more=[(P.EXPIRY, 1)])
    time.sleep(EXPIRED_S)
    reader.gets("first")
    s.nothing_more(reader, writer)


@shows("", "3.1.2-27 3.2.2-17 3.3.2-9 3.3.2-12")
def aliases_of_a_client(s: Stage) -> None:
    """All that CONNACK offers, also for another topic later, and none beyond. The reader takes none."""
    reader, writer = s.reader(), s.connect()
    most = writer.connack.number(P.ALIAS_MAX)
    assert most, "no aliases are offered"
    for level in "ab":
        topics = {alias: f"{s.root}/{level}{alias}" for alias in range(1, most + 1)}
        for is_named in (True, False):
            for alias, topic in topics.items():
                writer.send(s.wire.publish(topic if is_named else "", id=alias, more=[(P.ALIAS, alias)]))
            for alias, topic in topics.items():
                writer.expect(Kind.PUBACK, alias)
                reader.gets(topic=topic)
    writer.send(s.wire.publish(s.topic, more=[(P.ALIAS, most + 1)]), PING)
    writer.ends(ALIAS_INVALID)


@shows("", "3.3.2-7")
def aliases_end_with_the_connection(s: Stage) -> None:
    s.keep().publish(s.topic, "x", more=[(P.ALIAS, 1)]).leave()
    back = s.resume()
    back.send(s.wire.publish("", more=[(P.ALIAS, 1)]), PING)
    back.ends(PROTOCOL_ERROR)


@shows("", "3.1.2-27", 0)
@shows("", "3.1.2-26 3.3.2-7 3.3.2-8 3.3.2-11", 2)
def aliases_of_the_server_up_to(s: Stage, most: int) -> None:
    """With more topics than aliases, and for a message that is sent again on another connection."""
    more = [(P.ALIAS_MAX, most)]
    reader, writer = s.keep(more=more).subscribe(s.all), s.connect()
    for level in "aabcdbca":
        writer.publish(f"{s.root}/{level}", level)
        reader.gets(level, topic=f"{s.root}/{level}")
    writer.publish(f"{s.root}/a", "open")
    reader.holds("open")
    reader.leave()
    s.resume(more=more).gets("open", topic=f"{s.root}/a")
