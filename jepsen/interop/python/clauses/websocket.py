"""Scenarios of chapter 6: MQTT in WebSocket frames. That the server's frames are binary is checked by `links.py`."""

from kit import equal

from .links import BINARY, CONTINUED, TEXT
from .stage import Stage, shows
from .wire import Kind


@shows("6.0.0-4", "6.0.0-4")
def subprotocol(s: Stage) -> None:
    for offered in ("mqtt", "chat, mqtt, other"):
        link = s.websocket(offered)
        equal((link.status, link.headers.get("sec-websocket-protocol")), (101, "mqtt"), f"the answer to {offered}")


@shows("6.0.0-1", "6.0.0-1")
def text_frame(s: Stage) -> None:
    """Its bytes are both good text and a good packet, as the binary frame before it shows."""
    client = s.open(link=(link := s.websocket()))
    client.send(s.hello())
    equal(client.connack.code, 0, "CONNACK")
    message = s.wire.publish(s.topic)
    assert message.isascii()
    link.frame(BINARY, message)
    client.expect(Kind.PUBACK, 1)
    link.frame(TEXT, message)
    client.ends()


@shows("6.0.0-1 6.0.0-2", "6.0.0-1 6.0.0-2", "one frame")
@shows("6.0.0-2", "6.0.0-2", "small frames")
@shows("6.0.0-2", "6.0.0-2", "fragments")
def packets_in(s: Stage, what: str) -> None:
    reader, client = s.reader(), s.open(link=(link := s.websocket()))
    out = f"{s.root}/out"
    said = s.hello() + s.wire.publish(out, "one", id=1) + s.wire.publish(out, "two", id=2)
    step = len(said) if what == "one frame" else 7
    for at in range(0, len(said), step):
        if what == "fragments":
            link.frame(CONTINUED if at else BINARY, said[at : at + step], at + step >= len(said))
        else:
            link.frame(BINARY, said[at : at + step])
    equal(client.connack.code, 0, "CONNACK")
    for id, payload in ((1, "one"), (2, "two")):
        client.expect(Kind.PUBACK, id)
        reader.gets(payload)
    s.nothing_more(client.subscribe(s.topic))
