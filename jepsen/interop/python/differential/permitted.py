"""The permitted differences from Mosquitto. The migration guide shows `DIFFERENCES`, and a case keeps the two equal.

A difference belongs here only if it wouldn't surprise a user who comes from Mosquitto. The functions turn Mosquitto's
results into those that are expected of the hub.
"""

from dataclasses import replace

from .bridge_script import LOCAL, REMOTE
from .connection import ALL_PROPERTIES, Message
from .steps import QUEUE_MAX

DIFFERENCES = {
    # `comparison.py` compares the order within each key.
    "Message order": "A publisher's order is kept only among topics that share their first two levels. "
    "`lamp/config` can overtake `lamp/state`.",
    "Overlapping subscriptions": "A client gets one copy of a message, with the highest QoS of its matching filters.",
    "Queue limit": "It applies only to messages that are older than the retention.",
    # `clients.py` compares what both workers have received together.
    "Shared subscriptions": "The least busy connected member gets the next message, instead of each member in turn. "
    "A new member gets no retained messages, as MQTT 5 demands.",
    # On Mosquitto, `player.py` breaks a connection with a will before it is taken over.
    "Wills": "Every takeover publishes the old connection's will. Mosquitto 2.0 discards it if the session continues.",
    "Bridged properties": "A bridge keeps MQTT 5 properties. Mosquitto's bridge uses MQTT 3.1.1 by default.",
    "Bridge outages": "Afterwards, a bridge also exports the QoS 0 messages of that time. "
    "It may repeat other retained messages than Mosquitto's bridge.",
    # `bridges.py` takes the expected values from the script.
    "Bridged retained messages": "If one side changes a value during an outage, both sides end with it. "
    "Mosquitto's bridge can swap the two values, or miss one with QoS 0.",
}


def table() -> str:
    """The list as the migration guide shows it."""
    rows = [f"| {area} | {text} |" for area, text in DIFFERENCES.items()]
    return "\n".join(["| Behavior | In Fleetline |", "|---|---|", *rows, ""])


def one_copy(messages: list[Message]) -> list[Message]:
    """Overlapping subscriptions: keeps the first copy with the highest QoS."""
    best: dict[Message, Message] = {}
    for message in messages:
        same = replace(message, qos=0)
        if same not in best or message.qos > best[same].qos:
            best.pop(same, None)
            best[same] = message
    return list(best.values())


def beyond_queue(backlog: list[Message]) -> set[Message]:
    """Queue limit: the messages that the hub may lose with its log. Mosquitto runs without a limit."""
    return set(backlog[QUEUE_MAX:])


def without_retained(jobs: list[Message]) -> list[Message]:
    """Shared subscriptions: Mosquitto 2.0.11 sends the retained messages to each new member."""
    return [job for job in jobs if not job.retain]


def with_properties(messages: list[Message]) -> list[Message]:
    """Bridged properties: every message of a bridge's script has them."""
    return [replace(message, properties=ALL_PROPERTIES) for message in messages]


def after_outage(events: list[Message], retained: list[Message], side: str) -> list[Message]:
    """Bridge outages: what a side must receive of the messages that were published during an outage."""
    events = [one for one in events if one.qos or (one.sender, side) != (LOCAL, REMOTE)]
    # The copy of a retained message can overtake the older values of its topic.
    return events + sorted((one for one in retained if one.qos or one.sender == side), key=str)
