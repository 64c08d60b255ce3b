"""Scenarios of 3.8 to 3.11 and 4.8: subscriptions, their options and identifiers, their end, and shared ones."""

from kit import equal, until

from .client import Client
from .stage import Stage, shows
from .wire import FAILED, NO_LOCAL, NOT_AUTHORIZED, Kind, P

NONE_EXISTED = 0x11


@shows(
    "2.3.1-7 3.8.4-1 3.8.4-2 3.8.4-4 3.8.4-5 3.9.3-1 3.9.3-2",
    "2.2.1-6 3.8.4-1 3.8.4-2 3.8.4-5 3.8.4-6 3.8.4-7 3.9.3-1 3.9.3-2",
)
def several_filters(s: Stage) -> None:
    """One after the other: a refused one hinders none, and of two that are the same the later counts."""
    reader, writer = s.connect(), s.connect()
    a, b = f"{s.root}/a", f"{s.root}/b"
    codes = reader.subscribe_all((a, 2), (s.forbidden, 1), (b, 0), (b, 1))
    equal(codes, [2, NOT_AUTHORIZED if s.is_5 else FAILED, 0, 1], "SUBACK")
    writer.publish(b, "b", 2).publish(a, "a", 2)
    reader.gets("b", qos=1)
    reader.gets("a", qos=2)


@shows("2.3.1-6 3.3.4-1 3.8.4-6", "2.2.1-5 3.3.4-1 3.8.4-8")
def lower_qos_counts(s: Stage) -> None:
    readers, writer = [s.reader(granted) for granted in range(3)], s.connect()
    for qos in range(3):
        writer.publish(s.topic, str(qos), qos)
        for granted, reader in enumerate(readers):
            reader.gets(str(qos), qos=min(qos, granted))


@shows("3.8.4-3", "3.8.4-3")
def subscription_is_replaced(s: Stage) -> None:
    reader = s.connect().subscribe(s.all, 2, [(P.SUBSCRIPTION, 1)]).subscribe(s.all, 1)
    writer = s.connect().publish(s.topic, "once", 2)
    reader.gets("once", qos=1, more=[])
    s.nothing_more(reader, writer)


@shows("3.8.4-3", "3.8.4-4")
def replacing_loses_nothing(s: Stage) -> None:
    reader, writer = s.connect(more=[(P.RECEIVE_MAX, 2)]).subscribe(s.all), s.connect()
    for number in range(1, 16):
        writer.send(s.wire.publish(s.topic, str(number), id=number))
        reader.subscribe(s.all)
    writer.send(s.wire.publish(s.topic, "marker", id=16))
    equal([int(one.text) for one in reader.before("marker")], list(range(1, 16)), "messages")


@shows("3.3.5-1", "3.3.4-2 3.3.4-3 3.3.4-4 3.3.4-5")
def overlapping_subscriptions(s: Stage) -> None:
    """One copy or one for each: the highest QoS is among them, and each identifier once."""
    reader, largest = s.connect(), 268_435_455
    reader.subscribe(f"{s.root}/a/#", 0, [(P.SUBSCRIPTION, 1)])
    reader.subscribe(f"{s.root}/a/+", 2, [(P.SUBSCRIPTION, largest)])
    reader.subscribe(f"{s.root}/a/b", 1).subscribe(s.topic, 2, [(P.SUBSCRIPTION, 3)])
    s.connect().publish(f"{s.root}/a/b", "x", 2).publish(s.topic, "marker", 2)
    copies = reader.before("marker")
    equal(max(one.qos for one in copies), 2, "the highest QoS")
    found = sorted((id for one in copies for id in one.all(P.SUBSCRIPTION)), key=str)
    equal(found, [1, largest] if s.is_5 else [], "identifiers")


@shows("", "3.3.4-3 3.3.4-5")
def identifiers_of_retained_and_shared(s: Stage) -> None:
    writer = s.connect().publish(s.topic, "held", retain=True)
    reader = s.connect().subscribe(s.all, 1, [(P.SUBSCRIPTION, 1)])
    reader.gets("held", more=[(P.SUBSCRIPTION, 1)])
    reader.subscribe(f"$share/g/{s.all}", 1, [(P.SUBSCRIPTION, 2)])
    writer.publish(s.topic, "twice")
    equal({tuple(reader.gets("twice").all(P.SUBSCRIPTION)) for _ in range(2)}, {(1,), (2,)}, "identifiers")


@shows("", "3.8.3-3")
def no_local(s: Stage) -> None:
    """It goes by the client id: the other one has the same login."""
    own, other = s.reader(1 | NO_LOCAL), s.reader()
    for qos in range(3):
        own.publish(s.topic, "own", qos)
        other.gets("own")
    s.nothing_more(own, other)
    other.gets("marker")


@shows("2.3.1-7 3.10.4-2 3.10.4-4 3.10.4-6", "2.2.1-6 3.10.4-2 3.10.4-4 3.10.4-6 3.11.3-1 3.11.3-2")
def unsubscribe_several(s: Stage) -> None:
    """For later connections of the session too."""
    a, b = f"{s.root}/a", f"{s.root}/b"
    reader, writer = s.keep().subscribe(a).subscribe(b).subscribe(s.topic), s.connect()
    codes = reader.unsubscribe(a, f"{s.root}/none", b, a)
    equal(codes, [0, NONE_EXISTED, 0, NONE_EXISTED] if s.is_5 else [], "UNSUBACK")
    s.nothing_more(reader, writer.publish(a, "a").publish(b, "b"))
    reader.leave()
    s.nothing_more(s.resume(), writer.publish(a, "a"))


@shows("3.10.4-1 3.10.4-5", "3.10.4-1 3.10.4-5")
def unsubscribe_by_the_letter(s: Stage) -> None:
    reader, writer = s.connect().subscribe(f"{s.root}/a/+").subscribe(s.topic), s.connect()
    for other in ("a/#", "a/b", "A/+", "a/+/"):
        equal(reader.unsubscribe(f"{s.root}/{other}"), [NONE_EXISTED] if s.is_5 else [], "UNSUBACK")
    writer.publish(f"{s.root}/a/b", "still")
    reader.gets("still")
    reader.unsubscribe(f"{s.root}/a/+")
    s.nothing_more(reader, writer.publish(f"{s.root}/a/b", "no more"))


@shows("3.10.4-3", "3.10.4-3")
def unsubscribe_finishes_what_has_begun(s: Stage) -> None:
    reader = s.reader(2)
    s.connect().publish(s.topic, "begun", 2)
    message = reader.holds("begun", qos=2)
    reader.unsubscribe(s.all)
    reader.settle(message)
    reader.ping()


@shows("3.10.4-3 4.4.0-1", "3.10.4-3 4.4.0-1", 1)
@shows("3.10.4-3 4.4.0-1", "3.10.4-3 4.4.0-1", 2)
def sent_again_after_unsubscribe_qos(s: Stage, qos: int) -> None:
    reader = s.keep().subscribe(f"{s.root}/a", qos).subscribe(s.topic)
    writer = s.connect().publish(f"{s.root}/a", "begun", qos)
    message = reader.holds("begun")
    reader.unsubscribe(f"{s.root}/a")
    reader.leave()
    back = s.resume()
    writer.publish(s.topic, "marker")
    back.gets("begun", id=message.id, qos=qos, dup=True)


@shows("", "4.8.2-1 4.8.2-2")
def one_member_of_each_share(s: Stage) -> None:
    """Whoever gets the message leaves; then the other's next one is the marker."""
    share = f"$share/g/{s.all}"
    members = [s.connect().subscribe(share) for _ in range(2)]
    apart = s.connect().subscribe(f"$share/h/{s.all}")
    writer = s.connect().publish(s.topic, "job")
    apart.gets("job", topic=s.topic)

    def chosen() -> Client | None:
        for member in members:
            member.ping()
        return next((member for member in members if member.early), None)

    members.remove(first := until("a member has the message", chosen))
    first.gets("job", topic=s.topic)
    first.leave()
    s.nothing_more(members[0], writer)


@shows("", "4.8.2-3")
def share_qos(s: Stage) -> None:
    """Each member has its own."""
    writer = s.connect()
    for qos in (0, 1, 2):
        member = s.connect().subscribe(f"$share/g/{s.root}/{qos}", qos)
        writer.publish(f"{s.root}/{qos}", "job", 2)
        member.gets("job", qos=qos)


@shows("", "4.8.2-4", "before PUBREC")
@shows("", "4.8.2-4", "behind PUBREC")
def member_comes_back(s: Stage, when: str) -> None:
    """It finishes its message of QoS 2, and no other member gets that meanwhile."""
    share = f"$share/g/{s.all}"
    first, writer = s.keep().subscribe(share, 2), s.connect().publish(s.topic, "job", 2)
    message = first.holds("job", qos=2)
    if when == "behind PUBREC":
        first.answer(Kind.PUBREC, message.id)
        first.expect(Kind.PUBREL, message.id)
    first.vanish()
    second = s.connect().subscribe(share, 2)
    s.nothing_more(second, writer)
    second.leave()
    back = s.resume()
    if when == "behind PUBREC":
        back.expect(Kind.PUBREL, message.id)
        back.answer(Kind.PUBCOMP, message.id)
    else:
        back.gets("job", id=message.id, qos=2, dup=True)
    s.nothing_more(back, writer)


@shows("", "4.8.2-5", "clean")
@shows("", "4.8.2-5", "kept")
def member_never_comes_back(s: Stage, session: str) -> None:
    """Its message of QoS 2 goes to no other member, nor to its next session."""
    share = f"$share/g/{s.all}"
    first = (s.keep("member") if session == "kept" else s.connect("member")).subscribe(share, 2)
    writer = s.connect().publish(s.topic, "job", 2)
    first.holds("job", qos=2)
    second = s.connect().subscribe(share, 2)
    first.vanish()
    s.nothing_more(second, writer)
    anew = s.connect("member").subscribe(share, 2)
    second.leave()
    s.nothing_more(anew, writer)


@shows("", "4.8.2-6")
def refused_by_a_member(s: Stage) -> None:
    """No other one gets it."""
    share = f"$share/g/{s.all}"
    first, writer = s.connect().subscribe(share), s.connect().publish(s.topic, "job")
    message = first.holds("job")
    second = s.connect().subscribe(share)
    first.answer(Kind.PUBACK, message.id, FAILED)
    first.leave()
    s.nothing_more(second, writer)


@shows("", "4.5.0-1")
def share_of_a_session_that_is_away(s: Stage) -> None:
    s.keep().subscribe(f"$share/g/{s.all}").leave()
    s.connect().publish(s.topic, "job")
    s.resume().gets("job")
