"""Makes a script for a bridge from a seed. All scripts share one bridge, so they have their outages together."""

import itertools
import random
from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import Enum

from .connection import ALL_PROPERTIES, Message

# The broker that runs the bridge, and the Mosquitto that it connects to. Each has a client of this name.
LOCAL, REMOTE = SIDES = ("local", "remote")
# The first levels of the topics that the bridge forwards from each side.
FORWARDED = {LOCAL: ("out", "both"), REMOTE: ("in", "both")}
TREES = ("out", "in", "both")
NAMES = ("state", "mode")


class LinkState(Enum):
    UP = "the link is up"
    DOWN = "the link is down, and then returns"
    FLAKY = "the link is down, then breaks one handshake, and then returns"


PHASES = (LinkState.UP, LinkState.DOWN, LinkState.UP, LinkState.FLAKY, LinkState.UP)


def values(messages: Iterable[Message]) -> dict[str, str]:
    """The retained payloads that these messages leave behind."""
    last = {one.topic: one.payload for one in messages if one.retain}
    return {topic: payload for topic, payload in last.items() if payload}


@dataclass(frozen=True)
class BridgeScript:
    # What each side publishes in each of `PHASES`.
    phases: list[dict[str, list[Message]]]

    def lines(self) -> list[str]:
        lines = []
        for number, (state, phase) in enumerate(zip(PHASES, self.phases, strict=True)):
            lines.append(f"phase {number}: {state.value}")
            lines += [f"    {side} publishes {message}" for side in SIDES for message in phase[side]]
        return lines

    def retained(self, phase: int) -> dict[str, str]:
        """The payloads that both sides retain at the end of a phase."""
        return values(one for published in self.phases[: phase + 1] for side in SIDES for one in published[side])


def generate(seed: int) -> BridgeScript:
    choices, numbers = random.Random(seed), itertools.count(1)

    def phase(state: LinkState) -> dict[str, list[Message]]:
        published: dict[str, list[Message]] = {side: [] for side in SIDES}
        # Only one side changes a retained message in a phase. MQTT doesn't say who wins a conflict.
        writers = {f"both/~/{name}": choices.choice(SIDES) for name in NAMES}
        for _ in range(choices.randint(2, 8)):
            side, tree = choices.choice(SIDES), choices.choice(TREES)
            topic = f"{tree}/~/{choices.choice(NAMES)}"
            retain = tree in FORWARDED[side] and writers.get(topic, side) == side and choices.random() < 0.6
            message = Message(topic, f"{side}:{next(numbers)}", choices.randrange(3), retain, ALL_PROPERTIES)
            if retain and choices.random() < 0.2:
                # During an outage, a bridge can lose a deletion with QoS 0 for good.
                message = replace(message, payload="", qos=message.qos if state is LinkState.UP else 1)
            published[side].append(message)
        return published

    return BridgeScript([phase(state) for state in PHASES])
