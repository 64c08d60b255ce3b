"""Performs a script for a bridge on two brokers, and records what a client of each broker observes."""

import itertools
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

from clauses.wire import AS_PUBLISHED, V5

from .bridge_script import FORWARDED, LOCAL, REMOTE, SIDES, TREES, BridgeScript, values
from .connection import MARKER, Connection, Message, Stuck

ALL_TOPICS = "+/~/#"


@dataclass
class View:
    """One side at the end of a phase."""

    received: list[Message]
    # What a new subscriber gets.
    retained: list[Message]


class BridgePlayer:
    def __init__(self, script: BridgeScript, ports: dict[str, int], root: str) -> None:
        self.views: list[dict[str, View]] = []
        self.failure = ""
        self._script, self._ports, self._root = script, ports, root
        self._clients = {side: Connection(side, root, V5, []) for side in SIDES}
        # How many messages of each inbox belong to earlier phases.
        self._recorded: dict[str, int] = dict.fromkeys(SIDES, 0)
        self._numbers = itertools.count()

    async def attempt(self, action: Callable[[BridgePlayer], Awaitable[None]]) -> None:
        """Performs an action, unless an earlier action has failed."""
        try:
            if not self.failure:
                await action(self)
        except (Stuck, OSError) as error:
            self.failure = f"phase {len(self.views)}: {error}"

    async def connect(self) -> None:
        for side, client in self._clients.items():
            await client.open(self._ports[side])
            await client.subscribe((ALL_TOPICS, 2 | AS_PUBLISHED))

    async def publish(self) -> None:
        """Publishes the next phase's messages, and waits until their own broker has delivered them."""
        for side, client in self._clients.items():
            await client.publish(*self._script.phases[len(self.views)][side])
            await self._barrier(client, client, TREES)

    async def cross(self) -> None:
        """Waits until markers have crossed the bridge in both directions."""
        for source, target in ((LOCAL, REMOTE), (REMOTE, LOCAL)):
            await self._barrier(self._clients[source], self._clients[target], FORWARDED[source])

    async def converge(self) -> None:
        """Waits for the retained values. The hub compares them in the background, so markers can overtake them."""
        wanted = self._script.retained(len(self.views))
        for client in self._clients.values():
            try:
                await client.until("retained values", lambda inbox=client.inbox: values(inbox) == wanted)
            except Stuck as error:
                raise Stuck(f"{error}\n    expected: {wanted}\n    received: {values(client.inbox)}") from None

    async def record(self) -> None:
        """Ends a phase."""
        views = {}
        for side, client in self._clients.items():
            reader = Connection(f"reader{len(self.views)}", self._root, V5, [])
            try:
                await reader.open(self._ports[side])
                await reader.subscribe((ALL_TOPICS, 1))
                await self._barrier(reader, reader, TREES)
            finally:
                reader.abort()
            views[side] = View(client.inbox[self._recorded[side] :], [one for one in reader.inbox if one.retain])
            self._recorded[side] = len(client.inbox)
        self.views.append(views)

    def close(self) -> None:
        for client in self._clients.values():
            client.abort()

    async def _barrier(self, sender: Connection, receiver: Connection, trees: Iterable[str]) -> None:
        markers = [Message(f"{tree}/~/{MARKER}", f"{MARKER}:{next(self._numbers)}", 1) for tree in trees]
        await sender.publish(*markers)
        due = {marker.payload for marker in markers}
        await receiver.until(f"markers from {sender.name}", lambda: due <= receiver.markers)
