"""Compares the messages that a client has received from Mosquitto and from the hub, and reports failed seeds."""

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from .connection import MARKER, Message

# Longer lists are cut, from the first message that differs.
SHOWN_MAX = 6


class Failure(NamedTuple):
    seed: int
    script: list[str]
    differences: list[str]

    def __str__(self) -> str:
        return "\n".join([f"==== seed {self.seed}", *self.script, "---- differences", *self.differences, ""])


def _sequence(message: Message) -> str:
    """Messages are in order within a sequence. MQTT doesn't order retained messages, nor QoS 0 with the others."""
    if message.retain:
        return f"{message.topic} with the retain flag and QoS {'1 or 2' if message.qos else 0}"
    if message.qos:
        return f"{message.key}/# with QoS 1 or 2"
    return f"{message.key}/# with QoS 0 from {message.sender or 'a deletion'}"


def _sequences(messages: Iterable[Message]) -> dict[str, list[Message]]:
    sequences = defaultdict(list)
    for message in messages:
        if message.sender != MARKER:
            sequences[_sequence(message)].append(message)
    return sequences


def _shown(messages: list[Message]) -> str:
    more = f"; and {len(messages) - SHOWN_MAX} more" if len(messages) > SHOWN_MAX else ""
    return "; ".join(map(str, messages[:SHOWN_MAX])) + more if messages else "nothing"


def differing(what: str, expected: list[Message], found: list[Message]) -> list[str]:
    """Describes how two lists differ, if they do."""
    if expected == found:
        return []
    pairs = enumerate(zip(expected, found, strict=False))
    same = next((place for place, (one, other) in pairs if one != other), min(len(expected), len(found)))
    start = f", after {same} equal messages" if same else ""
    return [f"{what}{start}\n    Mosquitto: {_shown(expected[same:])}\n    Fleetline: {_shown(found[same:])}"]


def compare(who: str, expected: Iterable[Message], found: Iterable[Message]) -> list[str]:
    """Describes each sequence that differs."""
    theirs, ours = _sequences(expected), _sequences(found)
    return [line for name in sorted({*theirs, *ours}) for line in differing(f"{who}, {name}", theirs[name], ours[name])]
