"""AMQP as clients other than the public SDKs speak it: logins, addresses, tokens, settlement, credit.

Most cases are about what is refused. Each also shows that what is refused to one link harms no other of its connection.
"""

import socket
import ssl
import struct
import time

from proton import Delivery

from kit import (
    SKEW_S,
    WAIT_S,
    at_some_pace,
    case,
    equal,
    expect,
    hub,
    main,
    primary_key,
    records,
    runner,
    send_command,
)
from kit_amqp import Amqp, Refused, commands_of, events_of, own_token, policy_token
from kit_device import new_device

HUB = "localhost"


def plain(user, password):
    """A login by SASL PLAIN."""
    return Amqp(user=user, password=password, allowed_mechs="PLAIN")


def fails(what, call):
    """The text of the error that a call must end with."""
    try:
        call()
    except Exception as error:  # proton has many kinds
        print(what, repr(error))
        return str(error)
    raise AssertionError(f"{what}: succeeded")


@case("raw.amqp.sasl")
def sasl():
    """PLAIN with a token, of a device and of a policy; without SASL; and who isn't let in."""
    identity = new_device("amqp-sasl")
    device, address = identity["deviceId"], events_of(identity["deviceId"])
    connection = plain(f"{device}@sas.{HUB}", own_token(identity))
    equal(connection.send(connection.attach(address), "plain"), "accepted", "a device by PLAIN")
    connection.close()
    connection = Amqp(own_token(identity), sasl_enabled=False)
    equal(connection.send(connection.attach(address), "bare"), "accepted", "without SASL")
    connection.close()
    # ANONYMOUS lets in, and to nothing but `$cbs`.
    connection = Amqp()
    equal(connection.refused(address), "amqp:unauthorized-access", "without a token")
    connection.close()
    for what, user, password in (
        ("no token", f"{device}@sas.{HUB}", "secret"),
        ("a lapsed token", f"{device}@sas.{HUB}", own_token(identity, -600)),
        ("a policy that isn't", f"nobody@sas.root.{HUB}", policy_token().replace("skn=service", "skn=nobody")),
    ):
        fails(what, lambda name=user, text=password: plain(name, text))
    # A certificate was not shown.
    fails("EXTERNAL", lambda: Amqp(allowed_mechs="EXTERNAL"))
    equal([record["body"] for record in records(device, 2)], ["plain", "bare"], "stored")


@case("raw.amqp.redirect")
def redirect():
    """The built-in endpoint by its old name: a policy is told where it is, as tools of the public hub expect."""
    connection = plain(f"service@sas.root.{HUB}", policy_token())
    equal(connection.refused("/messages/events/$management", receives=True), "amqp:link:redirect", "condition")
    connection.close()


@case("raw.amqp.addresses")
def addresses():
    """Nodes that don't exist, wrong directions, others' devices: a refusal each, and the first link lives on."""
    identity, other = new_device("amqp-address"), new_device("amqp-other")
    device, stranger = identity["deviceId"], other["deviceId"]
    connection = Amqp(own_token(identity), policy_token())
    own = connection.attach(events_of(device))
    rows = (
        ("/devices/x/messages/other", False, "amqp:not-found"),
        ("/no/such/node", False, "amqp:not-found"),
        ("elsewhere", False, "amqp:not-found"),
        (f"{HUB}/ConsumerGroups/$Default/Partitions/99", True, "com.microsoft:argument-out-of-range"),
        ("elsewhere/ConsumerGroups/$Default/Partitions/0", True, "amqp:not-found"),
        (events_of(device), True, "amqp:not-allowed"),
        (commands_of(device), False, "amqp:not-allowed"),
        ("/messages/serviceBound/feedback", False, "amqp:not-allowed"),
        (events_of(stranger), False, "amqp:unauthorized-access"),
        (commands_of(stranger), True, "amqp:unauthorized-access"),
        (f"/devices/{stranger}/twin", True, "amqp:unauthorized-access"),
        (events_of("nobody-here"), False, "amqp:unauthorized-access"),
    )
    for address, receives, condition in rows:
        equal(connection.refused(address, receives=receives), condition, f"{address}, receives: {receives}")
        equal(connection.send(own, address), "accepted", "the device's own link")
    equal(connection.refused(None, receives=True, dynamic=True), "amqp:not-implemented", "a node on request")
    # The name is kept, so it has a bound.
    equal(connection.refused(events_of(device), name="n" * 5000), "amqp:resource-limit-exceeded", "a long name")
    connection.attach(events_of(device), name="m" * 1000)
    equal(connection.send(own, "last"), "accepted", "the device's own link")
    connection.close()
    equal(records(device, len(rows) + 1)[-1]["body"], "last", "stored")


@case("raw.amqp.expiry")
def expiry():
    """A token lapses under a device that sends: its links end. Another device's, and one that is renewed, live on."""
    at_some_pace(lapses)


def lapses(pace):
    names = ("lapses", "renewed", "lasts")
    identities = {name: new_device(f"amqp-{name}") for name in names}
    # Lives of tokens are what this is about: whole seconds, long enough for the first messages.
    lives = {"lapses": 6 * pace - SKEW_S, "renewed": 6 * pace - SKEW_S, "lasts": 3600}
    connection = Amqp(*(own_token(identities[name], lives[name]) for name in names))
    try:
        links = {name: connection.attach(events_of(identities[name]["deviceId"])) for name in names}
    except Refused as error:
        raise AssertionError(f"over before the first message: {error}") from None
    for name, link in links.items():
        equal(connection.send(link, "before"), "accepted", name)
    equal(connection.put_token(own_token(identities["renewed"])), 200, "renewal")
    sent = 0
    while links["lapses"].name not in connection.ended:
        outcome = connection.send(links["lapses"], "while it lasts")
        sent += outcome == "accepted"
        time.sleep(0.05)
    assert sent, "nothing was accepted before the end"
    equal(connection.ended, {links["lapses"].name: "amqp:unauthorized-access"}, "what has ended")
    for name in ("renewed", "lasts"):
        equal(connection.send(links[name], "after"), "accepted", name)
    address = events_of(identities["lapses"]["deviceId"])
    equal(connection.refused(address), "amqp:unauthorized-access", "a new link")
    equal(connection.put_token(own_token(identities["lapses"])), 200, "a new token")
    equal(connection.send(connection.attach(address), "again"), "accepted", "with a new token")
    connection.close()


@case("raw.amqp.tokens")
def tokens():
    """What isn't a token, or not one for here, is told when it is put."""
    identity, other = new_device("amqp-token"), new_device("amqp-token-other")
    device = identity["deviceId"]
    good = own_token(identity)
    connection = Amqp(good)
    link = connection.attach(events_of(device))
    rows = {
        "no token": "hello",
        "an empty one": "",
        "another key": own_token({**identity, "authentication": other["authentication"]}),
        "a lapsed one": own_token(identity, -3600),
        "another hub": good.replace("localhost", "elsewhere"),
        "a changed end": good.replace("&se=", "&se=1"),
        "a policy that isn't": policy_token().replace("skn=service", "skn=nobody"),
        "a device that isn't": own_token({**identity, "deviceId": "nobody-here"}),
    }
    statuses = dict(zip(rows, connection.put_tokens(list(rows.values()))))
    equal(statuses.pop("an empty one"), 400, "an empty one")
    equal(set(statuses.values()), {401}, f"statuses ({statuses})")
    equal(connection.send(link, "alive"), "accepted", "the device's link")
    connection.close()


@case("raw.amqp.settlement")
def settlement():
    """A device that settles second hears `accepted` whatever it said, as .NET needs it; each outcome has its effect."""
    identity = new_device("amqp-second")
    device = identity["deviceId"]
    connection = Amqp(own_token(identity))
    link = connection.attach(commands_of(device), receives=True, second=True, credit=10)
    for body, state, again in (
        ("kept", Delivery.ACCEPTED, False),
        ("given back", Delivery.RELEASED, True),
        ("refused", Delivery.REJECTED, False),
        ("changed", Delivery.MODIFIED, True),
    ):
        send_command(device, body)
        for count in range(2 if again else 1):
            message, delivery = connection.next(link)
            equal(bytes(message.body), body.encode(), "command")
            equal(int(message.annotations["iothub-deliverycount"]), count, f"deliveries of {body!r}")
            delivery.update(state if count == 0 else Delivery.ACCEPTED)
            connection.wait(lambda one=delivery: one.settled, msg=f"the hub settles {body!r}")
            equal(delivery.remote_state, Delivery.ACCEPTED, f"the hub's word on {body!r}")
            delivery.settle()
    equal(expect("GET", f"/devices/{device}")["cloudToDeviceMessageCount"], 0, "commands that are left")
    connection.close()


@case("raw.amqp.credit")
def credit():
    """A reader gets what it has asked for and no more; one that drains hears that there is nothing."""
    identity = new_device("amqp-credit")
    device = identity["deviceId"]
    connection = Amqp(own_token(identity), policy_token())
    sender = connection.attach(events_of(device))
    for number in range(5):
        equal(connection.send(sender, f"n{number}"), "accepted", "telemetry")
    place = records(device, 5)[0]["partition"]
    address = f"{HUB}/ConsumerGroups/credit-{device}/Partitions/{place}"
    reader = connection.attach(address, receives=True)
    reader.flow(3)
    first = [connection.next(reader)[0] for _ in range(3)]
    # Whatever more came would be here before the answer to this.
    equal(connection.send(sender, "last"), "accepted", "telemetry")
    equal((len(connection.messages[reader.name]), reader.credit), (0, 0), "beyond the credit")
    # As much as there can be: all the rest comes, and what is left of the credit goes back.
    reader.drain(2**31 - 8)
    connection.wait(lambda: not reader.draining(), msg="the rest of the credit")
    rest = [connection.next(reader)[0] for _ in range(len(connection.messages[reader.name]))]
    numbers = [int(message.annotations["x-opt-sequence-number"]) for message in first + rest]
    equal(numbers, sorted(set(numbers)), "order")
    mine = [
        bytes(message.body).decode()
        for message in first + rest
        if message.annotations.get("iothub-connection-device-id") == device
    ]
    equal(mine, [f"n{number}" for number in range(5)] + ["last"], "the device's events")
    connection.close()


def frame(body, channel=0, kind=0, offset=2, size=None):
    """A frame, or something like one."""
    return struct.pack(">IBBH", 8 + len(body) if size is None else size, offset, kind, channel) + body


def told(*sent):
    """What the hub says to these bytes until it closes the socket."""
    context = ssl.create_default_context(cafile=hub()["authority"])
    with socket.create_connection(("localhost", 5671), timeout=WAIT_S) as plain_socket:
        with context.wrap_socket(plain_socket, server_hostname="localhost") as connection:
            connection.sendall(b"".join(sent))
            answer = b""
            while part := connection.recv(65536):
                answer += part
            return answer


@case("raw.amqp.frames")
def frames():
    """Bytes that no client should send: a reason and the end for who sends them, nothing for the others."""
    identity = new_device("amqp-frames")
    connection = Amqp(own_token(identity))
    link = connection.attach(events_of(identity["deviceId"]))
    header = b"AMQP\x00\x01\x00\x00"
    opening = frame(b"\x00\x53\x10\xc0\x04\x01\xa1\x01x")
    beginning = frame(b"\x00\x53\x11\xc0\x07\x04\x40\x43\x52\x05\x52\x05")
    rows = {f"a size of {size}": frame(b"", size=size) for size in range(8)}
    rows |= {
        "a gigabyte": frame(b"", size=1 << 30),
        "a body that begins in the head": frame(b"", offset=1),
        "a body that begins behind the end": frame(b"", offset=200),
        "an unknown type": frame(b"", kind=9),
        "SASL behind AMQP": frame(b"\x00\x53\x41\xc0\x01\x00", kind=1),
        "an unknown performative": frame(b"\x00\x53\x99\x45"),
        "a begin before the open": beginning,
        "two opens": opening + opening,
        "a channel above the maximum": opening + frame(beginning[8:], channel=65535),
        "a transfer without a session": opening + frame(b"\x00\x53\x14\xc0\x03\x01\x52\x01"),
        "descriptions of descriptions": frame(b"\x00" * 7000),
        "lists of lists": frame(b"\x00\x53\x10" + b"\xd0\xff\xff\xff\xff\x00\x00\x00\x01" * 700),
        "four billion nothings": frame(b"\x00\x53\x10\xf0\x00\x00\x00\x05\xff\xff\xff\xff\x45"),
    }
    for what, sent in rows.items():
        answer = told(header, sent)
        assert answer.startswith(header) and b"amqp:" in answer, f"{what}: {answer[-200:]!r}"
    equal(told(b"GET / HTTP/1.1\r\n\r\n")[:4], b"AMQP", "another protocol hears which one is due")
    equal(connection.send(link, "alive"), "accepted", "another connection")
    connection.close()


@case("raw.amqp.thousand_devices", "relayed")
def thousand_devices():
    """A thousand devices on one connection, half of them in sessions of their own: what one does, harms only itself.

    Not on the hub that most cases share: a list holds a thousand devices at most, and theirs have to be in it.
    """
    count = 1000
    mark = runner.device(prefix="amqp-many")
    key = primary_key(mark)
    names = [f"{mark['deviceId']}-{number}" for number in range(count)]
    both_keys = {"type": "sas", "symmetricKey": {"primaryKey": key, "secondaryKey": key}}
    for start in range(0, count, 100):
        some = names[start : start + 100]
        expect(
            "POST",
            "/devices",
            body=[{"id": name, "importMode": "create", "authentication": both_keys} for name in some],
        )
    connection = Amqp()
    owned = [own_token({"deviceId": name, "authentication": {"symmetricKey": {"primaryKey": key}}}) for name in names]
    equal(set(connection.put_tokens(owned)), {200}, "put-token")
    shared = connection.session()
    links = [
        connection.attach(events_of(name), session=connection.session() if number % 2 else shared)
        for number, name in enumerate(names)
    ]

    def all_send(body, left_out=()):
        given = {n: connection.give(link, f"{body} {n}") for n, link in enumerate(links) if n not in left_out}
        outcomes = {n: connection.outcome(delivery) for n, delivery in given.items()}
        equal({n: outcome for n, outcome in outcomes.items() if outcome != "accepted"}, {}, f"{body}: refused")

    all_send("first")
    # One is taken by another connection, one disabled, one sends what can't be a message of a hub.
    elsewhere = Amqp(owned[10])
    equal(elsewhere.send(elsewhere.attach(events_of(names[10])), "elsewhere"), "accepted", "a takeover")
    equal(connection.end_of(links[10]), "com.microsoft:link-creation-conflict", "the former link")
    disabled = {"deviceId": names[21], "status": "disabled", "authentication": both_keys}
    expect("PUT", f"/devices/{names[21]}", body=disabled, headers={"If-Match": '"*"'})
    equal(connection.end_of(links[21]), "amqp:not-found", "a disabled device's link")
    connection.give(links[32], "x" * (2 << 20))
    equal(connection.end_of(links[32]), "amqp:link:message-size-exceeded", "a message beyond the link's bound")
    # These lose a message, and keep their link.
    equal(connection.send(links[43], "x" * (300 << 10)), "amqp:link:message-size-exceeded", "a large message")
    equal(connection.outcome(connection.give(links[54], b"\x00\x53\x99rubbish")), "amqp:decode-error", "rubbish")
    equal(connection.refused(events_of(mark["deviceId"])), "amqp:unauthorized-access", "without its token")
    all_send("second", left_out=(10, 21, 32))
    equal(len(connection.ended), 4, f"ended links ({connection.ended})")
    for number in (0, 43, 54, 999):
        equal([one["body"] for one in records(names[number], 2)], [f"first {number}", f"second {number}"], "stored")
    elsewhere.close()
    connection.close()


main()
