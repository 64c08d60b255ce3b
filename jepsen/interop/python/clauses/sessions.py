"""Scenarios of 3.1.2 and 4.1: what a session keeps, for whom, and how long. What is sent again: `delivery.py`."""

import time

from kit import equal

from .stage import LONG_S, Stage, shows
from .wire import AS_PUBLISHED, NO_LOCAL, P

# After so long an expiry of one second has passed, also for a server that counts whole ones.
EXPIRED_S = 2.5


@shows("3.1.2-4 3.1.2-5 3.2.2-2 3.2.2-3 4.1.0-1 4.5.0-1", "3.1.2-5 3.1.2-6 3.1.2-23 3.2.2-3 4.5.0-1")
def kept_session(s: Stage) -> None:
    """It has its subscriptions, and what came for them meanwhile."""
    s.keep().subscribe(s.all, 2).leave()
    writer = s.connect().publish(s.topic, "one", 1).publish(s.topic, "two", 2)
    back = s.resume()
    back.gets("one", qos=1)
    back.gets("two", qos=2)
    s.nothing_more(back, writer)


@shows("3.1.2-4 3.1.2-5", "3.1.2-5 3.1.2-23")
def kept_over_a_break(s: Stage) -> None:
    s.keep().subscribe(s.all).vanish()
    s.connect().publish(s.topic, "meanwhile")
    s.resume().gets("meanwhile")


@shows("", "3.1.2-5 3.3.4-3 3.8.3-3")
def options_are_kept(s: Stage) -> None:
    s.keep().subscribe(s.all, 1 | NO_LOCAL | AS_PUBLISHED, [(P.SUBSCRIPTION, 7)]).leave()
    back = s.resume().publish(s.topic, "own")
    s.connect().publish(s.topic, "other", retain=True)
    equal(back.gets("other", retain=True).all(P.SUBSCRIPTION), [7], "identifiers")


@shows("3.1.2-6 3.1.4-3 3.2.2-1", "3.1.2-4 3.1.4-4 3.2.2-2")
def clean_start(s: Stage) -> None:
    """Subscriptions go, with what was on its way and what waited."""
    old = f"{s.root}/old"
    first = s.keep().subscribe(old)
    writer = s.connect().publish(old, "on its way")
    first.holds("on its way")
    first.leave()
    writer.publish(old, "waits")
    fresh = s.connect("kept", more=[(P.SESSION_EXPIRY, LONG_S)]).subscribe(s.topic)
    s.nothing_more(fresh, writer.publish(old, "later"))


@shows("3.1.2-6", "4.1.0-2")
def session_of_one_connection(s: Stage) -> None:
    s.connect("kept").subscribe(f"{s.root}/old").leave()
    s.nothing_more(s.keep().subscribe(s.topic), s.connect().publish(f"{s.root}/old", "later"))


@shows("3.1.2-6", "")
def clean_session_is_not_taken_over(s: Stage) -> None:
    s.connect("kept").subscribe(f"{s.root}/old")
    s.nothing_more(s.keep().subscribe(s.topic), s.connect().publish(f"{s.root}/old", "later"))


@shows("3.1.3-2", "3.1.3-2")
def sessions_go_by_id(s: Stage) -> None:
    """Not by the login, and capitals count."""
    for who in "aA":
        s.keep(who).subscribe(f"{s.root}/{who}").leave()
    s.connect().publish(f"{s.root}/a", "a").publish(f"{s.root}/A", "A")
    for who in "Aa":
        s.resume(who).gets(who)


@shows("4.1.0-2", "4.1.0-1")
def no_expiry_while_connected(s: Stage) -> None:
    """The time that has begun with an earlier connection's end is forgotten too."""
    first = s.keep(secs=2 * s.pace).subscribe(s.all)
    left = time.monotonic()
    first.leave()
    try:
        back = s.resume(secs=1)
    except AssertionError:
        s.in_time(left, s.pace)
        raise
    time.sleep(2 * s.pace + 1)
    s.nothing_more(back)


@shows("", "4.1.0-2")
def session_expires(s: Stage) -> None:
    s.keep(secs=1).subscribe(f"{s.root}/old").leave()
    writer = s.connect().publish(f"{s.root}/old", "waits")
    time.sleep(EXPIRED_S)
    s.nothing_more(s.keep().subscribe(s.topic), writer)


@shows("", "3.1.2-23 4.1.0-2")
def disconnect_sets_the_expiry(s: Stage) -> None:
    s.keep(secs=1).leave(more=[(P.SESSION_EXPIRY, LONG_S)])
    time.sleep(EXPIRED_S)
    s.resume().leave(more=[(P.SESSION_EXPIRY, 0)])
    s.keep(present=False)
