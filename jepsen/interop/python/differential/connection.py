"""An MQTT connection on asyncio, so that one process can play many scripts at a time.

Scripts write `~` for their own topic level. A connection replaces it with its `root`, and back.
"""

import asyncio
import io
import itertools
import os
from collections.abc import Callable
from dataclasses import dataclass

from clauses import wire
from clauses.wire import FAILED, Kind, P, Packet, Properties
from kit import WAIT_S

# A bound for hangs. No result depends on it, unless a broker never sends what a script waits for.
HANG_S = float(os.environ.get("INTEROP_HANG_S", WAIT_S))
PROPERTIES: Properties = (
    (P.CONTENT_TYPE, "text/plain"),
    (P.RESPONSE_TOPIC, "replies/1"),
    (P.CORRELATION, b"\0\1"),
    (P.USER, ("unit", "bar")),
    (P.USER, ("unit", "psi")),
)
# The name of `PROPERTIES` in a message.
ALL_PROPERTIES = "properties"
MARKER = "marker"


class Stuck(Exception):
    """A script can't go on: the broker has refused something, closed a connection, or stays silent."""


@dataclass(frozen=True)
class Message:
    """A payload is `SENDER:NUMBER`, and unique in its script. An empty payload deletes a retained message."""

    topic: str
    payload: str
    qos: int
    retain: bool = False
    properties: str = ""

    @property
    def sender(self) -> str:
        return self.payload.partition(":")[0]

    @property
    def key(self) -> str:
        """The levels within which the hub keeps the order."""
        return "/".join(self.topic.split("/")[:2])

    def __str__(self) -> str:
        words = (self.topic, repr(self.payload), f"qos={self.qos}", "retain" * self.retain, self.properties)
        return " ".join(filter(None, words))


def _properties(packet: Packet) -> str:
    found = sorted(packet.more, key=lambda one: one[0])
    return ALL_PROPERTIES if found == list(PROPERTIES) else str(found or "")


class Connection(asyncio.Protocol):
    """Acknowledges each message and appends it to `inbox`, except while it is stalled."""

    def __init__(self, name: str, root: str, version: int, inbox: list[Message]) -> None:
        self.name, self.inbox = name, inbox
        self.markers: set[str] = set()
        self.is_stalled = False
        self._root, self._writer = root, wire.Writer(version)
        self._ids = itertools.count(1)
        self._unread = b""
        self._held: list[Packet] = []
        self._answers: dict[tuple[Kind, int], Packet] = {}
        self._unreleased: set[int] = set()
        self._end = ""
        self._changed = asyncio.Event()

    async def open(self, port: int, clean: bool = True, will: Message | None = None, more: Properties = ()) -> bool:
        """Connects, and returns whether the session was present."""
        self._transport, _ = await asyncio.get_running_loop().create_connection(lambda: self, "127.0.0.1", port)
        last = will and wire.Will(self._topic(will.topic), will.payload, will.qos, will.retain, self._more(will))
        client = f"{self._root}-{self.name}"
        hello = self._writer.connect(client, None, None, clean=clean, keep_alive=3600, will=last, more=more)
        self._transport.write(hello)
        return (await self._answer(Kind.CONNACK)).present

    async def subscribe(self, *filters: tuple[str, int]) -> list[int]:
        """Returns the granted QoS of each filter."""
        wanted = [(self._topic(one), options) for one, options in filters]
        self._transport.write(self._writer.subscribe(*wanted, id=(id := next(self._ids))))
        return (await self._answer(Kind.SUBACK, id)).codes

    async def unsubscribe(self, unwanted: str) -> list[int]:
        self._transport.write(self._writer.unsubscribe(self._topic(unwanted), id=(id := next(self._ids))))
        return (await self._answer(Kind.UNSUBACK, id)).codes

    async def publish(self, *messages: Message) -> None:
        """Returns when all are acknowledged. A QoS 2 message is completed before the next message is sent."""
        unacknowledged = []
        for one in messages:
            id, topic = next(self._ids), self._topic(one.topic)
            packet = self._writer.publish(topic, one.payload, one.qos, id, retain=one.retain, more=self._more(one))
            self._transport.write(packet)
            if one.qos == 1:
                unacknowledged.append(id)
            elif one.qos == 2:
                await self._answer(Kind.PUBREC, id)
                self._transport.write(self._writer.ack(Kind.PUBREL, id))
                await self._answer(Kind.PUBCOMP, id)
        for id in unacknowledged:
            await self._answer(Kind.PUBACK, id)

    def resume(self) -> None:
        """Ends a stall."""
        held, self._held, self.is_stalled = self._held, [], False
        for packet in held:
            self._receive(packet)

    async def flush(self) -> None:
        """Returns when the broker has read all acknowledgements so far."""
        await self.until("PUBREL", lambda: not self._unreleased)
        self._transport.write(wire.PING)
        await self._answer(Kind.PINGRESP)

    async def hang_up(self, code: int | None = 0) -> None:
        """Sends DISCONNECT with this code, if there is one, and stops writing. It doesn't wait for the broker."""
        await self.until("PUBREL", lambda: not self._unreleased)
        self.is_stalled = True
        if code is not None:
            self._transport.write(self._writer.disconnect(code))
        self._transport.write_eof()

    async def closed(self) -> None:
        await self.until("the end of the connection", lambda: bool(self._end))

    def abort(self) -> None:
        if hasattr(self, "_transport"):
            self._transport.abort()

    async def until(self, what: str, is_done: Callable[[], bool]) -> None:
        """Checks a condition after each packet."""
        while not is_done():
            if self._end:
                raise Stuck(f"{self.name} waits for {what}, but {self._end}")
            self._changed.clear()
            try:
                async with asyncio.timeout(HANG_S):
                    await self._changed.wait()
            except TimeoutError:
                raise Stuck(f"{self.name} waits in vain for {what}") from None

    def data_received(self, data: bytes) -> None:
        stream = io.BytesIO(self._unread + data)

        def take(count: int) -> bytes:
            if len(taken := stream.read(count)) < count:
                raise EOFError
            return taken

        while True:
            start = stream.tell()
            try:
                packet = wire.read(take, self._writer.version)
            except EOFError:
                break
            self._receive(packet)
        self._unread = stream.getvalue()[start:]
        self._changed.set()

    def connection_lost(self, exc: Exception | None) -> None:
        last = self._answers.get((Kind.DISCONNECT, 0))
        self._end = f"the connection has ended ({last or exc or 'without a reason'})"
        self._changed.set()

    def _receive(self, packet: Packet) -> None:
        if packet.kind == Kind.PUBREL:
            self._unreleased.discard(packet.id)
            self._transport.write(self._writer.ack(Kind.PUBCOMP, packet.id))
        elif packet.kind != Kind.PUBLISH:
            self._answers[packet.kind, packet.id] = packet
        elif self.is_stalled:
            self._held.append(packet)
        else:
            topic = packet.topic.replace(self._root, "~")
            self.inbox.append(message := Message(topic, packet.text, packet.qos, packet.retain, _properties(packet)))
            # A copy with QoS 0, for an overlapping subscription, can overtake other messages.
            if message.sender == MARKER and message.qos:
                self.markers.add(message.payload)
            if packet.qos == 2:
                self._unreleased.add(packet.id)
            if packet.qos:
                self._transport.write(self._writer.ack(Kind.PUBACK if packet.qos == 1 else Kind.PUBREC, packet.id))

    async def _answer(self, kind: Kind, id: int = 0) -> Packet:
        await self.until(kind.name, lambda: (kind, id) in self._answers)
        answer = self._answers.pop((kind, id))
        if answer.code >= FAILED or (kind == Kind.CONNACK and answer.code):
            raise Stuck(f"{self.name} is refused: {answer}")
        return answer

    def _topic(self, topic: str) -> str:
        return topic.replace("~", self._root)

    @staticmethod
    def _more(message: Message) -> Properties:
        return PROPERTIES if message.properties else ()
