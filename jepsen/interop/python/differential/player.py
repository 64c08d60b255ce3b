"""Performs the steps of a script for clients on one broker, and records what the clients observe.

Each step ends with a barrier: a marker follows the step's messages on the same connection and key, and every connected
client waits for it. What hasn't arrived by then is missing.
"""

import asyncio
import itertools
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field

from clauses.wire import AS_PUBLISHED, NO_RETAINED, V5, P

from . import permitted
from .connection import MARKER, Connection, Message, Stuck
from .steps import (
    KEYS,
    WITNESS,
    WORKERS,
    Connect,
    Leave,
    Publish,
    Resume,
    Stall,
    Step,
    Subscribe,
    Unsubscribe,
    Visits,
    WorkersJoin,
    WorkersLeave,
)

SESSION_EXPIRY_S = 86400
# A small window, so that a few waiting messages put an MQTT 5 client behind.
RECEIVE_MAX = 5
DISCONNECT_CODES = {"with DISCONNECT": 0, "with DISCONNECT and its will": 4, "without DISCONNECT": None}


@dataclass
class Outcome:
    """What one step has caused."""

    # Session Present and reason codes.
    answers: list[str] = field(default_factory=list)
    # By client, with the markers.
    received: dict[str, list[Message]] = field(default_factory=dict)


class Player:
    """Without a `reference`, the broker is Mosquitto."""

    def __init__(self, ports: list[int], root: str, reference: Player | None = None) -> None:
        self.outcomes: list[Outcome] = []
        self.failure = ""
        self._ports, self._root, self._reference = ports, root, reference
        self._inboxes: dict[str, list[Message]] = defaultdict(list)
        self._connections: dict[str, Connection] = {}
        self._wills: dict[str, Message | None] = {}
        self._workers: list[Connection] = []
        self._opened: list[Connection] = []
        # The markers that each connection has yet to receive.
        self._due: dict[Connection, set[str]] = defaultdict(set)
        self._numbers = itertools.count()

    async def play(self, steps: list[Step]) -> None:
        """Plays one part of a script, unless an earlier part has failed."""
        if self.failure:
            return
        try:
            witness = self._connections[WITNESS] = self._new(WITNESS, V5)
            await witness.open(self._port(len(steps)))
            await witness.subscribe(("~/#", 2 | AS_PUBLISHED | NO_RETAINED))
            for step in steps:
                answers = await self._perform(step)
                await self._wait_for_workers()
                received = {name: inbox.copy() for name, inbox in self._inboxes.items() if inbox}
                self.outcomes.append(Outcome(answers, received))
                for inbox in self._inboxes.values():
                    inbox.clear()
        except (Stuck, OSError) as error:
            self.failure = f"step {len(self.outcomes)}: {error}"
        finally:
            for connection in self._opened:
                connection.abort()

    def jobs(self, steps: int | None = None) -> list[Message]:
        """What the workers have received in the first `steps` steps."""
        jobs = [job for outcome in self.outcomes[:steps] for job in outcome.received.get(WORKERS, [])]
        return jobs if self._reference else permitted.without_retained(jobs)

    async def _perform(self, step: Step) -> list[str]:
        match step:
            case Connect():
                return await self._connect(step)
            case Subscribe():
                granted = await self._connections[step.client].subscribe((step.filter, step.options))
                await self._await_retained()
                return [f"SUBACK {granted}"]
            case Unsubscribe():
                return [f"UNSUBACK {await self._connections[step.client].unsubscribe(step.filter)}"]
            case Publish():
                await self._barrier(step.client, {one.key for one in step.messages}, step.messages)
            case Leave():
                await self._leave(step.client, DISCONNECT_CODES[step.how])
            case Stall():
                self._connections[step.client].is_stalled = True
            case Resume():
                self._connections[step.client].resume()
                await self._barrier(WITNESS, KEYS)
            case Visits():
                return await self._visit(step)
            case WorkersJoin():
                return await self._join(step)
            case WorkersLeave():
                while self._workers:
                    await (worker := self._workers.pop()).hang_up()
                    await worker.closed()
        return []

    def _port(self, node: int) -> int:
        return self._ports[node % len(self._ports)]

    def _new(self, name: str, version: int, inbox: str | None = None) -> Connection:
        self._opened.append(Connection(name, self._root, version, self._inboxes[inbox or name]))
        return self._opened[-1]

    async def _open(self, connection: Connection, step: Connect) -> bool:
        more = ((P.SESSION_EXPIRY, SESSION_EXPIRY_S * step.persistent), (P.RECEIVE_MAX, RECEIVE_MAX))
        return await connection.open(self._port(step.node), step.clean, step.will, more)

    async def _connect(self, step: Connect) -> list[str]:
        if step.client in self._connections and self._wills[step.client] and not self._reference:
            # The permitted difference "Wills".
            await self._leave(step.client, None)
        if old := self._connections.pop(step.client, None):
            await old.flush()
            old.is_stalled = True
        connection = self._new(step.client, step.version)
        connection.is_stalled = True
        is_present = await self._open(connection, step)
        answers = [f"session present: {is_present}"]
        if not is_present:
            await connection.subscribe(*((f"{key}/{MARKER}/of/test", 1) for key in KEYS))
        if step.subscribe:
            answers.append(f"SUBACK {await connection.subscribe((step.subscribe.filter, step.subscribe.options))}")
        if not step.stalled:
            connection.resume()
        self._connections[step.client] = connection
        if old:
            await old.closed()
            await self._await_will(step.client)
        self._wills[step.client] = step.will
        if step.subscribe:
            await self._await_retained()
        elif is_present:
            await self._barrier(WITNESS, KEYS)
        return answers

    async def _leave(self, client: str, code: int | None) -> None:
        connection = self._connections.pop(client)
        await connection.hang_up(code)
        await connection.closed()
        if code != 0:
            await self._await_will(client)

    async def _await_will(self, client: str) -> None:
        if will := self._wills[client]:
            witness = self._connections[WITNESS]
            await witness.until(f"the will {will}", lambda: any(one.payload == will.payload for one in witness.inbox))
            await self._barrier(WITNESS, [will.key])

    async def _await_retained(self) -> None:
        """A repeated subscription gets its retained messages after the backlog, which can include the first markers."""
        for _ in range(2):
            await self._barrier(WITNESS, KEYS)

    async def _visit(self, step: Visits) -> list[str]:
        answers, connections = [], []
        for message in step.messages:
            connections.append(connection := self._new(step.connect.client, step.connect.version))
            answers.append(f"session present: {await self._open(connection, step.connect)}")
            await connection.publish(message)
            await connection.hang_up()
        for connection in connections:
            await connection.closed()
        await self._barrier(WITNESS, KEYS)
        return answers

    async def _join(self, step: WorkersJoin) -> list[str]:
        answers = []
        for number in range(2):
            self._workers.append(worker := self._new(f"worker{number}", step.version, WORKERS))
            more = [(P.SESSION_EXPIRY, SESSION_EXPIRY_S)]
            is_present = await worker.open(self._port(step.node + number), clean=False, more=more)
            answers.append(f"session present: {is_present}")
            if not is_present:
                answers.append(f"SUBACK {await worker.subscribe((step.filter, step.qos))}")
        return answers

    async def _barrier(self, sender: str, keys: Iterable[str], after: Iterable[Message] = ()) -> None:
        markers = [Message(f"{key}/{MARKER}/of/test", f"{MARKER}:{next(self._numbers)}", 1) for key in sorted(keys)]
        await self._connections[sender].publish(*after, *markers)
        for connection in self._connections.values():
            due = self._due[connection]
            due.update(marker.payload for marker in markers)
            if not connection.is_stalled:
                await connection.until("a marker", lambda due=due, seen=connection.markers: due <= seen)

    async def _wait_for_workers(self) -> None:
        """A marker would reach only one worker. So the hub's workers wait for all that Mosquitto's have received."""
        if not self._reference:
            for worker in self._workers:
                await worker.flush()
            return
        wanted = {(job.topic, job.payload) for job in self._reference.jobs(len(self.outcomes) + 1)}

        def missing() -> set[tuple[str, str]]:
            return wanted - {(job.topic, job.payload) for job in self.jobs() + self._inboxes[WORKERS]}

        if not missing():
            return
        waits = [asyncio.create_task(worker.until("messages", lambda: not missing())) for worker in self._workers]
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        for wait in waits:
            wait.cancel()
        await asyncio.gather(*waits, return_exceptions=True)
        if missing():
            raise Stuck(f"the workers wait in vain for {sorted(missing())}")
