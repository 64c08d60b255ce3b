"""Scenarios of 3.15 and 4.12: logins by a method. The hub has one, whose data is a token (`issuer.py`)."""

from kit import equal

from .client import Client
from .stage import Stage, shows
from .wire import NOT_AUTHORIZED, PING, Kind, P, Properties

METHOD = "OAUTH2-JWT"
AGAIN, BAD_METHOD = 0x19, 0x8C


def proof(token: str, method: str = METHOD) -> Properties:
    return [(P.METHOD, method), (P.AUTH_DATA, token)]


def spoiled(token: str) -> str:
    """With another signature."""
    return token[:-20] + "A" * 20


def by_token(s: Stage, more: Properties = ()) -> Client:
    return s.connect(user=None, password=None, more=[*proof(s.server.token), *more])


@shows("", "4.12.0-1")
def unknown_method(s: Stage) -> None:
    """The right password doesn't help."""
    client = s.open()
    client.send(s.hello(more=proof("a", "UNKNOWN")))
    last = client.ends()
    assert last is None or last.code in (BAD_METHOD, NOT_AUTHORIZED), f"refused by {last}"


@shows("", "4.12.0-4", needs_token=True)
def wrong_token(s: Stage) -> None:
    client = s.open()
    client.send(s.hello(user=None, password=None, more=proof(spoiled(s.server.token))))
    client.ends()


@shows("", "3.15.2-1 3.15.2-2 3.15.2-3 4.12.0-5 4.12.1-1", needs_token=True)
def method_is_named_in_answers(s: Stage) -> None:
    """Also for a client that has just enough room for CONNACK."""
    for more in ([], [(P.PACKET_MAX, 34)]):
        client = by_token(s, more)
        equal(client.connack.all(P.METHOD), [METHOD], "the method in CONNACK")
        client.send(s.wire.auth(AGAIN, proof(s.server.token)))
        answer = client.expect(Kind.AUTH)
        equal((answer.code, answer.all(P.METHOD)), (0, [METHOD]), "AUTH")
        client.publish(s.topic, "goes on")


@shows("", "3.15.1-1", "flags", needs_token=True)
@shows("", "3.15.2-1", "code", needs_token=True)
@shows("", "4.12.0-5 4.12.1-1", "method", needs_token=True)
@shows("", "4.12.1-2", "token", needs_token=True)
def auth_with_wrong(s: Stage, what: str) -> None:
    client, token = by_token(s), s.server.token
    wrong = {
        "flags": b"\xf1" + s.wire.auth(AGAIN, proof(token))[1:],
        "code": s.wire.auth(0x17, proof(token)),
        "method": s.wire.auth(AGAIN, proof(token, "OTHER")),
        "token": s.wire.auth(AGAIN, proof(spoiled(token))),
    }
    client.send(wrong[what], PING)
    client.ends()


@shows("", "4.12.0-6 4.12.0-7", needs_token=True)
def no_auth_without_a_method(s: Stage) -> None:
    """Not even for who has shown the same token as its password."""
    client = s.connect(user=None, password=s.server.token)
    equal(client.connack.all(P.METHOD), [], "the method in CONNACK")
    client.send(s.wire.auth(AGAIN, proof(s.server.token)), PING)
    client.ends()
