"""Scenarios of 4.7: which topics a filter matches. Filters that are none: `malformed.py`."""

from kit import equal

from .stage import Stage, shows

# Behind a common beginning: topics, and for each filter those of them that it matches.
TOPICS = ["", "/", "/a", "/a/", "/a/b", "/a/b/c", "//b", "/ab", "/$a"]
MATCHES = {
    "/#": TOPICS,
    "/a": ["/a"],
    "/a/#": ["/a", "/a/", "/a/b", "/a/b/c"],
    "/+": ["/", "/a", "/ab", "/$a"],
    "/a/+": ["/a/", "/a/b"],
    "/+/b": ["/a/b", "//b"],
    "/+/+/#": ["/a/", "/a/b", "/a/b/c", "//b"],
}


@shows("3.3.2-3 4.7.1-2 4.7.1-3", "3.3.2-3 4.7.1-1 4.7.1-2")
def matching(s: Stage) -> None:
    """The same for messages as they come and for retained ones."""
    base, writer = f"{s.root}/m", s.connect()
    readers = [(one, s.connect().subscribe(base + one).subscribe(s.topic)) for one in MATCHES]
    for topic in TOPICS:
        writer.publish(base + topic, "x", retain=True)
    readers += [(one, s.connect().subscribe(base + one).subscribe(s.topic)) for one in MATCHES]
    writer.publish(s.topic, "marker")
    for wanted, reader in readers:
        found = [one.topic.removeprefix(base) for one in reader.before("marker")]
        equal(sorted(found), sorted(MATCHES[wanted]), f"topics of {wanted}")


@shows("4.7.1-3", "4.7.1-2")
def wildcards_in_the_first_levels(s: Stage) -> None:
    reader = s.connect(user=s.server.wide_user).subscribe(f"+/+/{s.name}")
    writer = s.connect(user=s.server.wide_user)
    for topic in (f"{s.root}/{s.name}", f"//{s.name}"):
        writer.publish(f"{topic}/below", "no").publish(topic, "yes")
        reader.gets("yes", topic=topic)


@shows("1.5.3-3 4.7.3-4", "1.5.4-3 4.7.3-4")
def nothing_is_normalized(s: Stage) -> None:
    """Capitals, composed letters, spaces, escapes, dots and byte order marks make other topics."""
    levels = ["\u00e9", "e\u0301", "\u00c9", "\u00e9 ", "%C3%A9", "./\u00e9", "\ufeff\u00e9", "\U0001f600"]
    topics, writer = [f"{s.root}/{level}" for level in levels], s.connect()
    readers = {topic: s.connect().subscribe(topic).subscribe(s.topic) for topic in topics}
    for topic in topics:
        writer.publish(topic, "x")
    writer.publish(s.topic, "marker")
    for topic, reader in readers.items():
        equal([one.topic for one in reader.before("marker")], [topic], "topics")


@shows("1.5.3-3", "1.5.4-3")
def byte_order_mark_at_the_beginning(s: Stage) -> None:
    marked = f"\ufeff{s.topic}"
    reader = s.connect(user=s.server.wide_user).subscribe(marked)
    s.connect(user=s.server.wide_user).publish(s.topic, "no").publish(marked, "yes")
    reader.gets("yes", topic=marked)


@shows("4.7.2-1", "4.7.2-1")
def wildcards_leave_out_dollar(s: Stage) -> None:
    """The client may have all of `$SYS`, and gets each topic only once it names it."""
    reader, named = s.connect(user=s.server.wide_user), set()
    reader.subscribe("+/broker/#", 0).subscribe("#", 0)
    for topic in ("$SYS/broker/uptime", "$SYS/broker/version"):
        named.add(topic)
        reader.subscribe(topic, 0)
        found = set()
        while topic not in found:
            found.add(reader.gets().topic)
        reader.ping()
        found |= {one.topic for one in reader.early}
        equal({one for one in found if one.startswith("$")} - named, set(), "matched by a wildcard")
