"""The id of every normative statement of MQTT 3.1.1 and 5, and why some have no scenario.

Invariant, which `topics.clauses.accounted` checks: each id is named by a scenario, or binds clients alone, or doesn't
apply, and only one of these. A duty of clients whose breach a server must notice counts as the server's too.
"""

from .stage import PREFIXES, SCENARIOS
from .wire import V5, V311

# Sections with the numbers of their statements. MQTT 5 has no 2.2.1-1.
_SECTIONS = {
    V311: """
        1.5.3-1..3 2.2.2-1..2 2.3.1-1..7
        3.1.0-1..2 3.1.2-1..24 3.1.3-1..11 3.1.4-1..5 3.2.0-1 3.2.2-1..6
        3.3.1-1..12 3.3.2-1..3 3.3.4-1 3.3.5-1..2 3.6.1-1
        3.8.1-1 3.8.3-1..4 3.8.4-1..6 3.9.3-1..2 3.10.1-1 3.10.3-1..2 3.10.4-1..6 3.12.4-1 3.14.1-1 3.14.4-1..3
        4.1.0-1..2 4.3.1-1 4.3.2-1..2 4.3.3-1..2 4.4.0-1 4.5.0-1..2 4.6.0-1..6 4.7.1-1..3 4.7.2-1 4.7.3-1..4 4.8.0-1..2
        6.0.0-1..4 7.0.0-1..2 7.1.1-1 7.1.2-1
    """,
    V5: """
        1.5.4-1..3 1.5.5-1 1.5.7-1 2.1.3-1 2.2.1-2..6 2.2.2-1
        3.1.0-1..2 3.1.2-1..30 3.1.3-1..12 3.1.4-1..6 3.2.0-1..2 3.2.2-1..22
        3.3.1-1..13 3.3.2-1..20 3.3.4-1..10 3.4.2-1..3 3.5.2-1..3 3.6.1-1 3.6.2-1..3 3.7.2-1..3
        3.8.1-1 3.8.3-1..5 3.8.4-1..8 3.9.2-1..2 3.9.3-1..2 3.10.1-1 3.10.3-1..2 3.10.4-1..6 3.11.2-1..2 3.11.3-1..2
        3.12.4-1 3.14.0-1 3.14.1-1 3.14.2-1..4 3.14.4-1..3 3.15.1-1 3.15.2-1..3
        4.1.0-1..2 4.2-1 4.3.1-1 4.3.2-1..5 4.3.3-1..13 4.4.0-1..2 4.5.0-1..2 4.6.0-1..6
        4.7.0-1 4.7.1-1..2 4.7.2-1 4.7.3-1..4 4.8.2-1..6 4.9.0-1..3 4.12.0-1..7 4.12.1-1..2 4.13.1-1 4.13.2-1
        6.0.0-1..4
    """,
}
# What each asks of a client.
CLIENT_ONLY = {
    V311: {
        "2.3.1-2": "takes a free id for a new packet",
        "2.3.1-3": "keeps the id when it sends again",
        "3.1.2-23": "pings in time",
        "3.14.4-1": "closes after its DISCONNECT",
        "3.14.4-2": "is silent after its DISCONNECT",
        "4.5.0-2": "acknowledges also what it has no use for",
        "6.0.0-3": "offers the subprotocol",
        "7.1.2-1": "has a reliable transport",
    },
    V5: {
        "3.1.2-20": "pings in time",
        "3.1.2-21": "follows the server's keep-alive",
        "3.1.2-30": "waits for CONNACK when it has named a method",
        "3.2.2-4": "closes when told of a session that it doesn't know",
        "3.2.2-5": "forgets a session that the server doesn't know",
        "3.2.2-11": "stays within the server's highest QoS",
        "3.2.2-14": "retains nothing where the server can't",
        "3.2.2-18": "uses no alias where the server takes none",
        "3.2.2-21": "follows the server's keep-alive",
        "3.3.2-10": "takes the aliases that it has offered",
        "3.3.4-8": "holds back only messages when its quota is used",
        "4.5.0-2": "acknowledges also what it has no use for",
        "4.6.0-1": "sends again in the first order",
        "4.6.0-2": "keeps PUBACKs in order",
        "4.6.0-3": "keeps PUBRECs in order",
        "4.6.0-4": "keeps PUBRELs in order",
        "4.12.0-3": "answers a challenge",
        "6.0.0-3": "offers the subprotocol",
    },
}
_TOO_LONG = "a topic's length has two bytes, so nobody can send a longer one"
_EVERY_QOS = "for servers that lack a QoS; `capabilities` shows that the hub has all"
NOT_APPLICABLE = {
    V311: {
        "3.8.3-2": "for servers without wildcards; `matching` shows that the hub has them",
        "4.7.3-3": _TOO_LONG,
        "4.8.0-2": "for passing troubles inside the server, which no packet brings about",
        "7.0.0-1": "for the hub as another broker's client, which the cases `topics.*.bridge` are about",
    },
    V5: {
        "3.2.2-9": _EVERY_QOS,
        "3.2.2-10": _EVERY_QOS,
        "3.2.2-12": _EVERY_QOS,
        "3.2.2-13": "for servers that retain nothing; `capabilities` shows that the hub does",
        "4.7.3-3": _TOO_LONG,
        "4.12.0-2": "for methods with a challenge; the hub's only one has a single step",
    },
}


def every(version: int) -> list[str]:
    """All ids of a version, in the standard's order."""
    found = []
    for word in _SECTIONS[version].split():
        section, _, numbers = word.partition("-")
        first, _, last = numbers.partition("..")
        found += [f"{section}-{number}" for number in range(int(first), int(last or first) + 1)]
    return found


def account(version: int) -> list[str]:
    """Prints what stands for each id. Gives what is wrong with that."""
    own = [scenario for scenario in SCENARIOS if scenario.version == version]
    shown = {id: "; ".join(one.name for one in own if id in one.ids) for scenario in own for id in scenario.ids}
    tables = {"shown": shown, "client only": CLIENT_ONLY[version], "not applicable": NOT_APPLICABLE[version]}
    prefix, ids = PREFIXES[version], every(version)
    wrong = [f"{prefix}{id} doesn't exist" for table in tables.values() for id in table if id not in ids]
    for id in ids:
        said = [f"{how}: {table[id]}" for how, table in tables.items() if id in table]
        print(f"{prefix}{id}", *said)
        if len(said) != 1:
            wrong.append(f"{prefix}{id} is accounted for {len(said)} times")
    print(f"{prefix}*: {len(ids)},", ", ".join(f"{len(table)} {how}" for how, table in tables.items()))
    return wrong
