"""One connection of a scenario, made by `stage.py`. It does nothing unasked: no pings, no acknowledgements, no thread.

Every packet that comes is held against what the connection has agreed on (CONNACK first and once, sizes, aliases, the
receive maximum, ids in use), so each scenario shows those clauses beside its own.
"""

import itertools
from typing import Self

from kit import equal

from . import wire
from .links import Ended, Link
from .wire import FAILED, PING, Kind, P, Packet, Properties, Text


class Client:
    """`asked` are the properties of its CONNECT; `log` gets a line for each packet."""

    def __init__(self, link: Link, version: int, log: list[str], name: str, asked: Properties = ()) -> None:
        self.link, self.wire = link, wire.Writer(version)
        self._log, self._name = log, name
        self._asked = {key: value for key, value in asked if isinstance(value, int) and version == wire.V5}
        self._ids = itertools.count(0x0101)
        self._aliases: dict[int, str] = {}
        self._connack: Packet | None = None
        # Ids of the server's messages that this end hasn't finished.
        self._open: set[int] = set()
        # What came while something else was waited for.
        self.early: list[Packet] = []

    def send(self, *packets: bytes) -> None:
        """Sends them in one piece."""
        self._log += [f"{self._name} > {one!r:.160}" for one in packets]
        self.link.send(b"".join(packets))

    def read(self) -> Packet:
        """The next packet on the wire."""
        found = wire.read(self.link.take, self.wire.version)
        self._log.append(f"{self._name} < {found}")
        assert found.size <= self._asked.get(P.PACKET_MAX, found.size), f"larger than the client takes: {found}"
        assert (found.kind == Kind.CONNACK) == (self._connack is None), f"CONNACK is first, and once: {found}"
        if found.kind == Kind.CONNACK:
            self._connack = found
        elif found.kind == Kind.PUBLISH:
            self._note(found)
        elif found.kind == Kind.DISCONNECT:
            assert not found.all(P.SESSION_EXPIRY), f"a server's DISCONNECT has a session expiry: {found}"
        elif self._asked.get(P.WANTS_PROBLEMS) == 0:
            assert not found.all(P.REASON) + found.all(P.USER), f"explanations that aren't wanted: {found}"
        return found

    def _note(self, message: Packet) -> None:
        if message.all(P.ALIAS):
            alias = message.number(P.ALIAS)
            assert 0 < alias <= self._asked.get(P.ALIAS_MAX, 0), f"an alias that the client doesn't take: {message}"
            message.topic = self._aliases[alias] = message.topic or self._aliases.get(alias, "")
        assert message.topic, f"neither a topic nor an alias of this connection: {message}"
        if message.qos:
            assert message.id not in self._open, f"an id that is in use: {message}"
            self._open.add(message.id)
            assert len(self._open) <= self._asked.get(P.RECEIVE_MAX, 65535), f"beyond the receive maximum: {message}"

    @property
    def connack(self) -> Packet:
        """The answer to CONNECT; waits for it."""
        return self._connack or self.read()

    def expect(self, kind: Kind, id: int | None = None) -> Packet:
        """The next packet of a kind. Only what a server sends of its own accord may come before it, and is kept."""
        while not (found := next((one for one in self.early if one.kind == kind), None)):
            self.early.append(came := self.read())
            assert came.kind in (kind, Kind.PUBLISH, Kind.PUBREL), f"{came} in place of {kind.name}"
        self.early.remove(found)
        assert id in (None, found.id), f"{found} in place of the id {id}"
        return found

    def ping(self) -> None:
        """Returns when the server has read all that was sent."""
        self.send(PING)
        self.expect(Kind.PINGRESP)

    def subscribe_all(self, *filters: tuple[Text, int], more: Properties = ()) -> list[int]:
        """Gives the codes of SUBACK."""
        self.send(self.wire.subscribe(*filters, id=(id := next(self._ids)), more=more))
        return self.expect(Kind.SUBACK, id).codes

    def subscribe(self, wanted: str, options: int = 1, more: Properties = ()) -> Self:
        """Subscribes, and is granted the QoS of `options`."""
        equal(self.subscribe_all((wanted, options), more=more), [options & 3], f"SUBACK for {wanted}")
        return self

    def unsubscribe(self, *filters: str) -> list[int]:
        """Gives the codes of UNSUBACK."""
        self.send(self.wire.unsubscribe(*filters, id=(id := next(self._ids))))
        return self.expect(Kind.UNSUBACK, id).codes

    def publish(
        self, topic: str, payload: Text, qos: int = 1, *, retain: bool = False, more: Properties = ()
    ) -> Self:
        """Publishes, with all that its QoS asks for."""
        self.send(self.wire.publish(topic, payload, qos, id := next(self._ids), retain=retain, more=more))
        if qos:
            answer = self.expect(Kind.PUBACK if qos == 1 else Kind.PUBREC, id)
            assert answer.code < FAILED, f"a message is refused: {answer}"
        if qos == 2:
            self.release(id)
        return self

    def release(self, id: int) -> None:
        """Ends an own message of QoS 2."""
        self.send(self.wire.ack(Kind.PUBREL, id))
        self.expect(Kind.PUBCOMP, id)

    def answer(self, kind: Kind, id: int, code: int = 0) -> None:
        """One step for a message of the server."""
        if kind != Kind.PUBREC or code >= FAILED:
            self._open.discard(id)
        self.send(self.wire.ack(kind, id, code))

    def settle(self, message: Packet) -> Packet:
        """All steps for a message of the server."""
        if message.qos == 2:
            self.answer(Kind.PUBREC, message.id)
            self.expect(Kind.PUBREL, message.id)
        if message.qos:
            self.answer(Kind.PUBACK if message.qos == 1 else Kind.PUBCOMP, message.id)
        return message

    def holds(self, payload: str | None = None, **fields: object) -> Packet:
        """The next message, which must be like this. It isn't acknowledged."""
        message = self.expect(Kind.PUBLISH)
        wanted = fields if payload is None else {"text": payload, **fields}
        equal({name: getattr(message, name) for name in wanted}, wanted, "the next message")
        return message

    def gets(self, payload: str | None = None, **fields: object) -> Packet:
        """The same, acknowledged."""
        return self.settle(self.holds(payload, **fields))

    def before(self, marker: str) -> list[Packet]:
        """The messages that come before the one with this payload, acknowledged."""
        found = []
        while (message := self.gets()).text != marker:
            found.append(message)
        return found

    def _read_or_end(self) -> Packet | None:
        try:
            return self.read()
        except Ended:
            return None

    def ends(self, code: int | None = None) -> Packet | None:
        """The server ends the connection. Gives its one last word, a refusal, which must be there with `code`."""
        if last := self._read_or_end():
            is_refusal = last.kind == Kind.DISCONNECT or last.kind == Kind.CONNACK and last.code
            assert is_refusal, f"{last} in place of the end"
            equal(self._read_or_end(), None, f"behind {last}")
        assert code is None or last and last.code == code, f"{last or 'the end'} in place of the code {code:#x}"
        return last

    def leave(self, code: int = 0, more: Properties = ()) -> None:
        """Says DISCONNECT, and waits for the server's end."""
        self.send(self.wire.disconnect(code, more))
        while self._read_or_end():
            pass
        self.link.close()

    def vanish(self) -> None:
        """Ends the connection without a word."""
        self._log.append(f"{self._name} closes")
        self.link.close()
