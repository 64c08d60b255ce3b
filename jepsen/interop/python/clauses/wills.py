"""Scenarios of wills (3.1.2.5, 3.1.3.2, 3.14.4): when one is published, as what, and when it isn't.

A will that is due is published before the client's next connection says anything: so that one sends the markers.
"""

import time

from kit import equal

from .stage import LONG_S, Stage, shows
from .wire import FAILED, P, Will

WITH_WILL = 0x04


def delayed(s: Stage, seconds: int, payload: str = "will") -> Will:
    return Will(s.topic, payload, more=[(P.WILL_DELAY, seconds)])


@shows("3.1.2-8 3.1.2-9 3.1.2-14 3.1.3-1", "3.1.2-7 3.1.2-8 3.1.2-12 3.1.3-1")
def will_of_each_qos(s: Stage) -> None:
    reader = s.reader(2)
    for qos in range(3):
        client = s.connect(will=Will(s.topic, b"\0\xff", qos))
        s.nothing_more(reader, client)
        client.vanish()
        equal(reader.gets(topic=s.topic, qos=qos).payload, b"\0\xff", "the will")


@shows("3.1.2-8", "3.1.2-8")
def will_after_an_error(s: Stage) -> None:
    reader = s.reader()
    s.connect(will=Will(s.topic)).send(s.wire.publish(s.topic, qos=3))
    reader.gets("will")


@shows("3.1.2-8", "3.1.2-8 3.1.4-3")
def will_at_a_takeover(s: Stage) -> None:
    reader = s.reader()
    s.connect("a", will=Will(s.topic))
    s.connect("a").publish(s.topic, "marker")
    equal([one.text for one in reader.before("marker")], ["will"], "published")


@shows("", "3.1.2-8", WITH_WILL)
@shows("", "3.1.2-8", FAILED)
def will_after_disconnect_with_code(s: Stage, code: int) -> None:
    """Only the code 0 takes it back."""
    reader = s.reader()
    s.connect("a", will=Will(s.topic)).leave(code)
    s.connect("a").publish(s.topic, "marker")
    equal([one.text for one in reader.before("marker")], ["will"], "published")


@shows("3.1.2-10 3.14.4-3", "3.1.2-10 3.14.4-3")
def no_will_after_a_good_bye(s: Stage) -> None:
    """Nor when a later connection of the session breaks, or the session ends."""
    reader = s.reader()
    s.keep(will=Will(s.topic)).leave()
    s.resume().vanish()
    s.nothing_more(reader, s.connect("kept"))


@shows("3.1.2-10 3.1.2-12", "3.1.2-10")
def will_is_published_once(s: Stage) -> None:
    reader = s.reader()
    s.keep(will=Will(s.topic)).vanish()
    reader.gets("will")
    s.resume().vanish()
    s.nothing_more(reader, s.connect("kept"))


@shows("3.1.2-16", "3.1.2-14", False)
@shows("3.1.2-17", "3.1.2-15", True)
def will_is_retained(s: Stage, retain: bool) -> None:
    reader = s.reader()
    s.connect(will=Will(s.topic, retain=retain)).vanish()
    reader.gets("will", retain=False)
    late = s.reader()
    if retain:
        late.gets("will", retain=True)
    s.nothing_more(late)


@shows("", "3.1.3-10")
def properties_of_a_will(s: Stage) -> None:
    pairs = [("z", "1"), ("a", "2"), ("z", "0")]
    others = [(P.FORMAT, 1), (P.CONTENT_TYPE, "text/plain"), (P.RESPONSE_TOPIC, "r"), (P.CORRELATION, b"\0")]
    reader = s.reader()
    s.connect(will=Will(s.topic, more=[(P.WILL_DELAY, 0), *others, *((P.USER, pair) for pair in pairs)])).vanish()
    will = reader.gets("will")
    equal(will.all(P.USER), pairs, "user properties")
    equal({one for one in will.more if one[0] != P.USER}, set(others), "other properties")


@shows("", "3.1.2-8 3.3.2-6")
def will_ages_from_its_publication(s: Stage) -> None:
    """Not from CONNECT, or that of an old connection would be gone before anybody has it."""
    reader, client = s.reader(), s.connect(will=Will(s.topic, more=[(P.EXPIRY, LONG_S)]))
    time.sleep(3)
    broken = time.monotonic()
    client.vanish()
    age = LONG_S - reader.gets("will").number(P.EXPIRY)
    assert 0 <= age <= time.monotonic() - broken + 1, f"a new will is {age} s old"


@shows("", "3.1.2-8")
def will_waits_for_its_delay(s: Stage) -> None:
    reader, client = s.reader(), s.keep(will=delayed(s, 2))
    broken = time.monotonic()
    client.vanish()
    reader.gets("will")
    assert time.monotonic() - broken > 1.9, "a will before its time"


@shows("", "3.1.2-8", 0)
@shows("", "3.1.2-8 4.1.0-2", 1)
def will_when_the_session_ends_after(s: Stage, seconds: int) -> None:
    reader = s.reader()
    s.keep(secs=seconds, will=delayed(s, LONG_S)).vanish()
    reader.gets("will")


@shows("", "3.1.2-4 3.1.2-8")
def will_when_a_clean_start_ends_the_session(s: Stage) -> None:
    reader = s.reader()
    s.keep(will=delayed(s, LONG_S)).leave(WITH_WILL)
    s.connect("kept").publish(s.topic, "marker")
    equal([one.text for one in reader.before("marker")], ["will"], "published")


@shows("", "3.1.3-9", "a break")
@shows("", "3.1.3-9", "a takeover")
def no_will_for_who_is_back_after(s: Stage, what: str) -> None:
    """The marker is another will, which is due later."""
    reader, client = s.reader(), s.keep(will=delayed(s, 2 * s.pace))
    broken = time.monotonic()
    if what == "a break":
        client.vanish()
    s.resume()
    s.in_time(broken, 1.5 * s.pace)
    s.keep("other", will=delayed(s, 2 * s.pace + 1, "marker")).vanish()
    reader.gets("marker")
