"""Packets of MQTT 3.1.1 and 5 as bytes, for `client.py` and the scenarios.

Writing checks nothing, so that scenarios can say what is forbidden. Reading is strict: whatever a server's packet has
wrong by itself fails the scenario that gets it. Nothing here knows a connection.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum

# Versions, as CONNECT names them.
V311, V5 = 4, 5
PING = b"\xc0\0"
# Options of a subscription, beside its QoS.
NO_LOCAL, AS_PUBLISHED, RETAINED_IF_NEW, NO_RETAINED = 0x04, 0x08, 0x10, 0x20
# Reason codes from here on are failures.
FAILED = 0x80
MALFORMED, PROTOCOL_ERROR, NOT_AUTHORIZED = 0x81, 0x82, 0x87


class Kind(IntEnum):
    """Packets that a server may send."""

    CONNACK = 2
    PUBLISH = 3
    PUBACK = 4
    PUBREC = 5
    PUBREL = 6
    PUBCOMP = 7
    SUBACK = 9
    UNSUBACK = 11
    PINGRESP = 13
    DISCONNECT = 14
    AUTH = 15


class P(IntEnum):
    """Properties."""

    FORMAT = 0x01
    EXPIRY = 0x02
    CONTENT_TYPE = 0x03
    RESPONSE_TOPIC = 0x08
    CORRELATION = 0x09
    SUBSCRIPTION = 0x0B
    SESSION_EXPIRY = 0x11
    ASSIGNED_ID = 0x12
    KEEP_ALIVE = 0x13
    METHOD = 0x15
    AUTH_DATA = 0x16
    WANTS_PROBLEMS = 0x17
    WILL_DELAY = 0x18
    WANTS_RESPONSE_INFO = 0x19
    RESPONSE_INFO = 0x1A
    OTHER_SERVER = 0x1C
    REASON = 0x1F
    RECEIVE_MAX = 0x21
    ALIAS_MAX = 0x22
    ALIAS = 0x23
    QOS_MAX = 0x24
    HAS_RETAINED = 0x25
    USER = 0x26
    PACKET_MAX = 0x27
    HAS_WILDCARDS = 0x28
    HAS_SUBSCRIPTION_IDS = 0x29
    HAS_SHARES = 0x2A


Text = str | bytes
Value = int | Text | tuple[Text, Text]
Properties = Sequence[tuple[P, Value]]

# Bytes of the properties that are numbers of a fixed size.
_SIZES = {
    **dict.fromkeys((P.FORMAT, P.WANTS_PROBLEMS, P.WANTS_RESPONSE_INFO, P.QOS_MAX), 1),
    **dict.fromkeys((P.HAS_RETAINED, P.HAS_WILDCARDS, P.HAS_SUBSCRIPTION_IDS, P.HAS_SHARES), 1),
    **dict.fromkeys((P.KEEP_ALIVE, P.RECEIVE_MAX, P.ALIAS_MAX, P.ALIAS), 2),
    **dict.fromkeys((P.EXPIRY, P.SESSION_EXPIRY, P.WILL_DELAY, P.PACKET_MAX), 4),
}
# The codes that a server may put into each packet.
_CODES = {
    (V311, Kind.CONNACK): "00 01 02 03 04 05",
    (V311, Kind.SUBACK): "00 01 02 80",
    (V5, Kind.CONNACK): "00 80 81 82 83 84 85 86 87 88 89 8a 8c 90 95 97 99 9a 9b 9c 9d 9f",
    (V5, Kind.PUBACK): "00 10 80 83 87 90 91 97 99",
    (V5, Kind.PUBREC): "00 10 80 83 87 90 91 97 99",
    (V5, Kind.PUBREL): "00 92",
    (V5, Kind.PUBCOMP): "00 92",
    (V5, Kind.SUBACK): "00 01 02 80 83 87 8f 91 97 9e a1 a2",
    (V5, Kind.UNSUBACK): "00 11 80 83 87 8f 91",
    # The table of all codes gives 8c to DISCONNECT, though that packet's own table lacks it.
    (V5, Kind.DISCONNECT): "00 80 81 82 83 87 89 8b 8c 8d 8e 8f 90 93 94 95 96 97 98 99 9a 9b 9c 9d 9e 9f a0 a1 a2",
    (V5, Kind.AUTH): "00 18",
}


def raw(value: Text) -> bytes:
    return value.encode() if isinstance(value, str) else value


def short(number: int) -> bytes:
    return number.to_bytes(2, "big")


def text(value: Text) -> bytes:
    """A text with its length."""
    return short(len(raw(value))) + raw(value)


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def packet(first: int, *parts: bytes) -> bytes:
    """A packet with its length."""
    body = b"".join(parts)
    return bytes([first]) + varint(len(body)) + body


def _value(name: P, value: Value) -> bytes:
    if isinstance(value, int):
        return varint(value) if name == P.SUBSCRIPTION else value.to_bytes(_SIZES[name], "big")
    return text(value[0]) + text(value[1]) if isinstance(value, tuple) else text(value)


@dataclass(frozen=True)
class Will:
    """What a CONNECT leaves behind."""

    topic: Text
    payload: Text = "will"
    qos: int = 1
    retain: bool = False
    more: Properties = ()


@dataclass(frozen=True)
class Writer:
    """Makes the packets of one version. `more` are properties, which 3.1.1 leaves out."""

    version: int

    def properties(self, more: Properties = ()) -> bytes:
        body = b"".join(bytes([name]) + _value(name, value) for name, value in more)
        return varint(len(body)) + body if self.version == V5 else b""

    def connect(
        self,
        client: Text | None,
        user: Text | None,
        password: Text | None,
        *,
        clean: bool = True,
        keep_alive: int = 600,
        will: Will | None = None,
        more: Properties = (),
        flipped: int = 0,
        protocol: str = "MQTT",
        level: int | None = None,
    ) -> bytes:
        """Flags say what is there, but for the bits of `flipped`."""
        flags = (user is not None) << 7 | (password is not None) << 6 | clean << 1
        fields = [] if client is None else [text(client)]
        if will:
            flags |= will.retain << 5 | will.qos << 3 | 4
            fields += [self.properties(will.more), text(will.topic), text(will.payload)]
        fields += [text(one) for one in (user, password) if one is not None]
        head = text(protocol) + bytes([level or self.version, flags ^ flipped]) + short(keep_alive)
        return packet(0x10, head, self.properties(more), *fields)

    def publish(
        self,
        topic: Text,
        payload: Text = "x",
        qos: int = 1,
        id: int = 1,
        *,
        retain: bool = False,
        dup: bool = False,
        more: Properties = (),
    ) -> bytes:
        first = 0x30 | dup << 3 | qos << 1 | retain
        return packet(first, text(topic), short(id) if qos else b"", self.properties(more), raw(payload))

    def ack(self, kind: Kind, id: int, code: int = 0) -> bytes:
        return packet(kind << 4 | (kind == Kind.PUBREL) << 1, short(id), bytes([code]) if code else b"")

    def subscribe(self, *filters: tuple[Text, int], id: int = 1, more: Properties = ()) -> bytes:
        wanted = (text(one) + bytes([options]) for one, options in filters)
        return packet(0x82, short(id), self.properties(more), *wanted)

    def unsubscribe(self, *filters: Text, id: int = 1) -> bytes:
        return packet(0xA2, short(id), self.properties(), *map(text, filters))

    def disconnect(self, code: int = 0, more: Properties = ()) -> bytes:
        return packet(0xE0, bytes([code]) + self.properties(more) if code or more else b"")

    def auth(self, code: int, more: Properties) -> bytes:
        return packet(0xF0, bytes([code]), self.properties(more))


@dataclass(repr=False)
class Packet:
    """What a server has sent; fields that its kind lacks are empty. `size` counts all of its bytes."""

    kind: Kind
    size: int
    id: int = 0
    codes: list[int] = field(default_factory=list)
    present: bool = False
    topic: str = ""
    payload: bytes = b""
    qos: int = 0
    dup: bool = False
    retain: bool = False
    more: list[tuple[P, Value]] = field(default_factory=list)

    @property
    def code(self) -> int:
        return self.codes[0] if self.codes else 0

    @property
    def text(self) -> str:
        return self.payload.decode(errors="replace")

    def all(self, name: P) -> list[Value]:
        """The values of a property, in their order."""
        return [value for found, value in self.more if found == name]

    def number(self, name: P, absent: int = 0) -> int:
        return next((value for value in self.all(name) if isinstance(value, int)), absent)

    def __repr__(self) -> str:
        told = (f"{name}={value!r:.80}" for name, value in vars(self).items() if value and name != "kind")
        return f"{self.kind.name}({', '.join(told)})"


def _read_varint(take: Callable[[int], bytes]) -> int:
    number = 0
    for place in range(4):
        byte = take(1)[0]
        number |= (byte & 127) << 7 * place
        if byte < 128:
            assert byte or not place, "a number has more bytes than it needs"
            return number
    raise AssertionError("a number has more than four bytes")


class _Body:
    """What is still to be read of a packet."""

    def __init__(self, rest: bytes) -> None:
        self.rest = rest

    def take(self, count: int) -> bytes:
        assert count <= len(self.rest), "a packet ends in the middle of a field"
        taken, self.rest = self.rest[:count], self.rest[count:]
        return taken

    def number(self, size: int) -> int:
        return int.from_bytes(self.take(size), "big")

    def text(self) -> str:
        found = self.take(self.number(2)).decode()
        assert "\0" not in found, "a zero in a text"
        return found

    def value(self, name: P) -> Value:
        if name in _SIZES:
            return self.number(_SIZES[name])
        if name == P.SUBSCRIPTION:
            return _read_varint(self.take)
        if name in (P.CORRELATION, P.AUTH_DATA):
            return self.take(self.number(2))
        return (self.text(), self.text()) if name == P.USER else self.text()

    def properties(self, version: int) -> list[tuple[P, Value]]:
        inner = _Body(self.take(_read_varint(self.take)) if version == V5 else b"")
        found: list[tuple[P, Value]] = []
        while inner.rest:
            name = P(inner.number(1))
            assert name in (P.USER, P.SUBSCRIPTION) or name not in dict(found), f"{name.name} twice"
            found.append((name, inner.value(name)))
        return found


def read(take: Callable[[int], bytes], version: int) -> Packet:
    """The next packet of a server; `take` gives exactly so many bytes."""
    first, length = take(1)[0], _read_varint(take)
    kind, flags, body = Kind(first >> 4), first & 15, _Body(take(length))
    found = Packet(kind, 1 + len(varint(length)) + length)
    assert kind == Kind.PUBLISH or flags == (kind == Kind.PUBREL) << 1, f"{kind.name} has the flags {flags}"
    assert version == V5 or kind < Kind.DISCONNECT, f"{kind.name} from a server of 3.1.1"
    if Kind.PUBACK <= kind <= Kind.UNSUBACK:
        found.id = body.number(2)
    if kind == Kind.CONNACK:
        present, code = body.take(2)
        assert present <= (code == 0), f"CONNACK with the code {code} has the flags {present}"
        found.present, found.codes = bool(present), [code]
        # Who doesn't know the version that was asked for can't answer in it.
        version = V311 if code == 1 else version
        found.more = body.properties(version)
    elif kind == Kind.PUBLISH:
        found.dup, found.qos, found.retain = bool(flags & 8), flags >> 1 & 3, bool(flags & 1)
        found.topic, found.id = body.text(), body.number(2) if found.qos else 0
        found.more, found.payload = body.properties(version), body.take(len(body.rest))
        assert found.qos < 3 and (found.id if found.qos else not found.dup), f"flags or id of {found}"
    elif kind in (Kind.SUBACK, Kind.UNSUBACK):
        found.more, found.codes = body.properties(version), list(body.take(len(body.rest)))
    elif body.rest:
        found.codes = [body.number(1)]
        found.more = body.properties(version) if body.rest else []
    assert not body.rest, f"bytes behind {found}"
    assert set(found.codes) <= set(bytes.fromhex(_CODES.get((version, kind), ""))), f"no such code: {found}"
    return found
