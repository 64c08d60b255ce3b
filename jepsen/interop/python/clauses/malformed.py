"""Packets that end a connection, from all chapters: a line for each, with its ids in 3.1.1 and in 5.

Each has one thing wrong. A PINGREQ follows it, so a server that lets it pass is found out without waiting.
"""

from collections.abc import Callable

from kit import equal

from .stage import Stage, shows
from .wire import MALFORMED, NO_LOCAL, PING, PROTOCOL_ERROR, Kind, P, Value, Will, packet, short, text

Make = Callable[[Stage], bytes]
ALIAS_INVALID = 0x94


def first(v311: str, v5: str, name: str, make: Make) -> None:
    """In place of a good CONNECT. Only MQTT 5 may say why it ends."""

    @shows(v311, v5, name=name)
    def _(s: Stage) -> None:
        client = s.open()
        client.send(make(s), PING)
        last = client.ends()
        assert s.is_5 or last is None, f"{last} in place of the end"


def later(v311: str, v5: str, name: str, make: Make, code: int | None = None) -> None:
    """Behind CONNACK; `code` is what MQTT 5 is told."""

    @shows(v311, v5, name=name)
    def _(s: Stage) -> None:
        client = s.connect()
        client.send(make(s), PING)
        client.ends(code if s.is_5 else None)


def flagged(good: bytes, flags: int) -> bytes:
    return bytes([good[0] & 0xF0 | flags]) + good[1:]


def hello_with(*more: tuple[P, Value]) -> Make:
    return lambda s: s.hello(more=more)


def message_with(*more: tuple[P, Value]) -> Make:
    return lambda s: s.wire.publish(s.topic, more=more)


def subscription(wanted: str, options: int = 1) -> Make:
    """`{}` stands for the scenario's topic."""
    return lambda s: s.wire.subscribe((wanted.format(s.topic), options))


def bad_text(v311: str, v5: str, name: str, bad: bytes) -> None:
    """These bytes in each place that has a text."""

    def topic(s: Stage) -> bytes:
        return s.topic.encode() + bad

    first(f"{v311} 3.1.3-4", f"{v5} 3.1.3-4", f"{name} in a client id", lambda s: s.hello(client=b"a" + bad))
    first(f"{v311} 3.1.3-10", f"{v5} 3.1.3-11", f"{name} in a will's topic", lambda s: s.hello(will=Will(topic(s))))
    later(f"{v311} 3.3.2-1", f"{v5} 3.3.2-1", f"{name} in a topic", lambda s: s.wire.publish(topic(s)))
    later(f"{v311} 3.8.3-1", f"{v5} 3.8.3-1", f"{name} in SUBSCRIBE", lambda s: s.wire.subscribe((topic(s), 1)))
    later(f"{v311} 3.10.3-1", f"{v5} 3.10.3-1", f"{name} in UNSUBSCRIBE", lambda s: s.wire.unsubscribe(topic(s)))
    later("", f"{v5} 1.5.7-1", f"{name} in a property's name", message_with((P.USER, (bad, "a"))))
    later("", f"{v5} 1.5.7-1", f"{name} in a property's value", message_with((P.USER, ("a", bad))))
    later("", f"{v5} 3.3.2-13", f"{name} in a response topic", message_with((P.RESPONSE_TOPIC, bad)))
    later("", f"{v5} 3.3.2-19", f"{name} in a content type", message_with((P.CONTENT_TYPE, bad)))


bad_text("1.5.3-1", "1.5.4-1", "an overlong character", b"\xc0\xaf")
bad_text("1.5.3-1", "1.5.4-1", "half of a surrogate", b"\xed\xa0\x80")
bad_text("1.5.3-2", "1.5.4-2", "a zero", b"\0")

first("3.1.0-1", "3.1.0-1", "another packet before CONNECT", lambda s: PING + s.hello())
first("2.2.2-1 2.2.2-2", "2.1.3-1", "flags of CONNECT", lambda s: flagged(s.hello(), 1))
first("3.1.2-3 3.1.4-1 3.2.2-6", "3.1.2-3 3.1.4-1 3.14.0-1", "the reserved flag", lambda s: s.hello(flipped=1))
first("3.1.2-9", "3.1.2-9", "a will's flag alone", lambda s: s.hello(flipped=4))
first("3.1.2-11", "3.1.4-1", "a will without its flag", lambda s: s.hello(will=Will(s.topic, qos=0), flipped=4))
first("3.1.2-11 3.1.2-13", "3.1.2-11", "QoS of no will", lambda s: s.hello(flipped=8))
first("3.1.2-14", "3.1.2-12", "a will of QoS 3", lambda s: s.hello(will=Will(s.topic, qos=3)))
first("3.1.2-11 3.1.2-15", "3.1.2-13", "retaining no will", lambda s: s.hello(flipped=0x20))
first("3.1.2-20", "3.1.2-18", "a password without its flag", lambda s: s.hello(flipped=0x40))
first("3.1.2-22", "", "a password without a name", lambda s: s.hello(user=None))
first("4.7.1-1", "4.7.0-1", "a wildcard in a will's topic", lambda s: s.hello(will=Will(s.all)))
first("4.7.3-1", "4.7.3-1", "a will's empty topic", lambda s: s.hello(will=Will("")))
first("", "4.13.1-1", "a receive maximum of 0", hello_with((P.RECEIVE_MAX, 0)))
first("", "4.13.1-1", "a maximum packet size of 0", hello_with((P.PACKET_MAX, 0)))
first("", "4.13.1-1", "a session expiry twice", hello_with((P.SESSION_EXPIRY, 1), (P.SESSION_EXPIRY, 1)))
first("", "4.13.1-1", "a yes or no that is 2", hello_with((P.WANTS_PROBLEMS, 2)))
first("", "4.13.1-1", "data without a method", hello_with((P.AUTH_DATA, b"a")))


@shows("3.1.2-18", "3.1.2-16", {"password": None, "flipped": 0x80}, name="a name without its flag")
@shows("3.1.2-19", "3.1.2-17", {"user": None, "password": None, "flipped": 0x80}, name="a name's flag alone")
@shows("3.1.2-21", "3.1.2-19", {"password": None, "flipped": 0x40}, name="a password's flag alone")
@shows("3.1.3-3", "3.1.3-3", {"client": None, "user": None, "password": None}, name="no client id")
@shows("3.1.3-11", "3.1.3-12", {"user": b"a\xff"}, name="a name that isn't UTF-8")
def no_login(s: Stage, options: dict[str, object]) -> None:
    """These would be refused as wrong logins too: they mustn't get that far."""
    client = s.open()
    client.send(s.hello(None, **options), PING)
    last = client.ends()
    assert last is None or last.code in (MALFORMED, PROTOCOL_ERROR), f"{last} in place of the end"


later("2.2.2-1 2.2.2-2", "2.1.3-1", "flags of PINGREQ", lambda s: flagged(PING, 1))
later("2.2.2-2", "2.1.3-1", "flags of PUBACK", lambda s: flagged(s.wire.ack(Kind.PUBACK, 1), 2))
later("2.2.2-2", "2.1.3-1", "flags of PUBREC", lambda s: flagged(s.wire.ack(Kind.PUBREC, 1), 2))
later("2.2.2-2", "2.1.3-1", "flags of PUBCOMP", lambda s: flagged(s.wire.ack(Kind.PUBCOMP, 1), 2))
later("3.6.1-1", "3.6.1-1", "flags of PUBREL", lambda s: flagged(s.wire.ack(Kind.PUBREL, 1), 0))
later("3.8.1-1", "3.8.1-1", "flags of SUBSCRIBE", lambda s: flagged(s.wire.subscribe((s.topic, 1)), 0))
later("3.10.1-1", "3.10.1-1", "flags of UNSUBSCRIBE", lambda s: flagged(s.wire.unsubscribe(s.topic), 0))
later("2.3.1-1", "2.2.1-3", "PUBLISH with the id 0", lambda s: s.wire.publish(s.topic, id=0))
later("2.3.1-1", "2.2.1-3", "SUBSCRIBE with the id 0", lambda s: s.wire.subscribe((s.topic, 1), id=0))
later("2.3.1-1", "2.2.1-3", "UNSUBSCRIBE with the id 0", lambda s: s.wire.unsubscribe(s.topic, id=0))
later("", "2.2.2-1", "no length of properties", lambda s: packet(0x32, text(s.topic), short(1)))
later("3.1.0-2", "3.1.0-2 3.2.0-2", "a second CONNECT", lambda s: s.hello())
later("4.8.0-1", "4.13.1-1", "a packet that servers send", lambda s: b"\xd0\0")
later("4.8.0-1", "4.13.1-1", "a packet of the kind 0", lambda s: b"\0\0")
later("4.8.0-1", "4.13.1-1", "a length of five bytes", lambda s: b"\xc0\x80\x80\x80\x80\0")
later("4.8.0-1", "4.13.1-1", "a topic longer than its packet", lambda s: packet(0x30, short(9), b"a"))
later("4.8.0-1", "4.12.0-7", "AUTH without a method", lambda s: s.wire.auth(0x19, ()), PROTOCOL_ERROR)

later("3.3.1-2", "3.3.1-2", "DUP with QoS 0", lambda s: s.wire.publish(s.topic, qos=0, dup=True))
later("3.3.1-4", "3.3.1-4", "QoS 3", lambda s: s.wire.publish(s.topic, qos=3))
later("3.3.2-2 4.7.1-1", "3.3.2-2 4.7.0-1", "+ in a topic", lambda s: s.wire.publish(f"{s.root}/+"))
later("3.3.2-2 4.7.1-1", "3.3.2-2 4.7.0-1", "# in a topic", lambda s: s.wire.publish(s.all))
later("4.7.3-1", "4.7.3-1", "an empty topic", lambda s: s.wire.publish(""))
later("4.7.3-2", "4.7.3-2", "a zero inside a topic", lambda s: s.wire.publish(f"{s.topic}\0a"))
later("", "3.3.2-8", "the alias 0", message_with((P.ALIAS, 0)), ALIAS_INVALID)
later("", "3.3.2-14", "a wildcard in a response topic", message_with((P.RESPONSE_TOPIC, "a/+")))
later("", "3.3.4-6", "a client's message with a subscription identifier", message_with((P.SUBSCRIPTION, 1)))
later("", "4.13.1-1", "a content type twice", message_with((P.CONTENT_TYPE, "a"), (P.CONTENT_TYPE, "a")))
later("", "4.13.1-1", "a property of another packet", message_with((P.RECEIVE_MAX, 1)))

later("3.8.3-3", "3.8.3-2", "SUBSCRIBE without a filter", lambda s: s.wire.subscribe())
later("3.10.3-2", "3.10.3-2", "UNSUBSCRIBE without a filter", lambda s: s.wire.unsubscribe())
later("3.8.3-4", "3.8.3-5", "the highest bit of options", subscription("{}", 0x81))
later("3.8.3-4", "3.8.3-5", "the second bit of options", subscription("{}", 0x41))
later("3.8.3-4", "", "an option of MQTT 5", subscription("{}", NO_LOCAL))
later("3.8.3-4", "4.13.1-1", "a subscription of QoS 3", subscription("{}", 3))
later("", "4.13.1-1", "retain handling 3", subscription("{}", 0x30))
later("4.7.1-2", "4.7.1-1", "# that isn't the last level", subscription("{}/#/b"))
later("4.7.1-2", "4.7.1-1", "# beside other characters", subscription("{}#"))
later("4.7.1-3", "4.7.1-2", "+ beside other characters", subscription("{}+/b"))
later("4.7.3-1", "4.7.3-1", "an empty filter", subscription(""))
later("4.7.3-2", "4.7.3-2", "a zero inside a filter", subscription("{}\0a"))
later("", "3.8.3-4", "a share without its own messages", subscription("$share/g/{}", NO_LOCAL), PROTOCOL_ERROR)
later("", "4.8.2-1", "a share without a name", subscription("$share//{}"))
later("", "4.8.2-2", "+ as a share's name", subscription("$share/+/{}"))
later("", "4.8.2-2", "# in a share's name", subscription("$share/g#/{}"))
later("", "4.8.2-2", "a share without a filter", subscription("$share/g"))
later("", "4.8.2-2", "a share with an empty filter", subscription("$share/g/"))
later(
    "",
    "4.13.1-1",
    "the subscription identifier 0",
    lambda s: s.wire.subscribe((s.topic, 1), more=[(P.SUBSCRIPTION, 0)]),
    PROTOCOL_ERROR,
)
later(
    "",
    "4.13.1-1",
    "a session that is to be kept after all",
    lambda s: s.wire.disconnect(more=[(P.SESSION_EXPIRY, 9)]),
    PROTOCOL_ERROR,
)


@shows("3.14.1-1", "3.14.1-1")
def flags_of_disconnect(s: Stage) -> None:
    """The connection ends either way: the will tells that it wasn't taken for a good-bye."""
    reader, client = s.reader(), s.connect("a", will=Will(s.topic))
    client.send(flagged(s.wire.disconnect(), 1))
    client.ends(MALFORMED if s.is_5 else None)
    s.connect("a").publish(s.topic, "marker")
    equal([one.text for one in reader.before("marker")], ["will"], "published")
