"""Plays scripts on Mosquitto's bridge and on the hub's bridge, each to a Mosquitto, and compares the results."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace

from clauses.wire import V5
from kit import expect
from kit_mosquitto import Mosquitto

from . import deployment, permitted
from .bridge_player import BridgePlayer
from .bridge_script import FORWARDED, LOCAL, PHASES, REMOTE, SIDES, BridgeScript, LinkState, generate
from .comparison import Failure, compare, differing
from .connection import MARKER, Connection, Message
from .link import Link

SETTINGS = "log_dest none\nmax_queued_messages 1000000\n"
MOSQUITTO_BRIDGE = """connection remote
address 127.0.0.1:{port}
restart_timeout 1 1
notifications false
topic out/# out 1
topic in/# in 1
topic both/# both 1
"""
SCRIPTS_AT_A_TIME = 50
# Starts a bridge to a port, and provides the ports of the bridge's own broker.
Bridging = Callable[[int], contextlib.AbstractContextManager[list[int]]]


@contextlib.contextmanager
def _mosquitto_bridge(port: int) -> Iterator[list[int]]:
    local = Mosquitto(SETTINGS + MOSQUITTO_BRIDGE.format(port=port))
    try:
        yield [local.port]
    finally:
        local.end()


@contextlib.contextmanager
def _hub_bridge(port: int) -> Iterator[list[int]]:
    def set_bridges(bridges: dict[str, object]) -> None:
        expect("PUT", "/hub/settings/mqtt-bridges", body=bridges, headers={"If-Match": "*"})

    to, from_ = ([{"filter": f"{tree}/#"} for tree in FORWARDED[side]] for side in (LOCAL, REMOTE))
    set_bridges({"remote": {"address": f"mqtt://127.0.0.1:{port}", "to": to, "from": from_}})
    try:
        yield deployment.ports()
    finally:
        set_bridges({})


async def _wait_for_bridge(local: int, remote: int) -> None:
    """A retained message crosses the bridge even if it is published before the bridge has started."""
    root = deployment.new_root(0)
    for tree, source, target in (("out", local, remote), ("in", remote, local)):
        sender, receiver = Connection("sender", root, V5, []), Connection("receiver", root, V5, [])
        await receiver.open(target)
        await receiver.subscribe((f"{tree}/~", 1))
        await sender.open(source)
        await sender.publish(Message(f"{tree}/~", "probe", 1, retain=True))
        await receiver.until("the bridge to start", lambda inbox=receiver.inbox: bool(inbox))
        sender.abort()
        receiver.abort()


async def _play_phases(link: Link, players: list[BridgePlayer], converges: bool) -> None:
    turns = asyncio.Semaphore(SCRIPTS_AT_A_TIME)

    async def everyone(action: Callable[[BridgePlayer], Awaitable[None]], is_limited: bool = True) -> None:
        async def attempt(player: BridgePlayer) -> None:
            async with turns if is_limited else contextlib.nullcontext():
                await player.attempt(action)

        await asyncio.gather(*map(attempt, players))

    await everyone(BridgePlayer.connect)
    for state in PHASES:
        if state is not LinkState.UP:
            link.down()
        await everyone(BridgePlayer.publish)
        if state is not LinkState.UP:
            await link.up(breaks_handshake=state is LinkState.FLAKY)
            # These markers may precede the retained messages of the new connection. The next markers follow them.
            await everyone(BridgePlayer.cross)
        await everyone(BridgePlayer.cross)
        if converges:
            await everyone(BridgePlayer.converge, is_limited=False)
        await everyone(BridgePlayer.record)


async def _play(bridging: Bridging, scripts: dict[int, BridgeScript]) -> list[BridgePlayer]:
    with contextlib.ExitStack() as stack:
        remote = Mosquitto(SETTINGS)
        stack.callback(remote.end)
        link = stack.enter_context(contextlib.closing(Link(remote.port)))
        ports = stack.enter_context(bridging(await link.listen()))
        await _wait_for_bridge(ports[0], remote.port)
        players = []
        for seed, script in scripts.items():
            sides = {LOCAL: ports[seed % len(ports)], REMOTE: remote.port}
            players.append(BridgePlayer(script, sides, deployment.new_root(seed)))
            stack.callback(players[-1].close)
        await _play_phases(link, players, converges=bridging is _hub_bridge)
        return players


def _comparable(received: list[Message], side: str, state: LinkState, published: set[str]) -> list[Message]:
    """Leaves out what a reconnection may repeat. Deletions show in the retained values."""
    messages = [one for one in received if one.payload and one.sender != MARKER]
    events = [one for one in messages if not one.retain]
    retained = list(dict.fromkeys(one for one in messages if one.retain and one.payload in published))
    if state is LinkState.UP:
        return events + retained
    # The link may have broken before the acknowledgements of the previous phase.
    events = [one for one in events if one.payload in published]
    return permitted.after_outage(events, retained, side)


def _compare(script: BridgeScript, mosquitto: BridgePlayer, hub: BridgePlayer) -> list[str]:
    if mosquitto.failure:
        return [f"Mosquitto, {mosquitto.failure}"]
    differences = []
    for phase, views in enumerate(hub.views):
        published = {one.payload for messages in script.phases[phase].values() for one in messages}
        for side in SIDES:
            theirs, ours = (
                _comparable(view.received, side, PHASES[phase], published)
                for view in (mosquitto.views[phase][side], views[side])
            )
            theirs = permitted.with_properties(theirs)
            # Both sides publish at the same time, so only each sender's messages have an order.
            for sender in SIDES:
                sent = ([one for one in messages if one.sender == sender] for messages in (theirs, ours))
                differences += compare(f"phase {phase}: {side}, from {sender}", *sent)
            wanted = [Message(*value, qos=0, retain=True) for value in sorted(script.retained(phase).items())]
            found = sorted((replace(one, qos=0) for one in views[side].retained), key=lambda one: one.topic)
            differences += differing(f"phase {phase}: {side} retains", permitted.with_properties(wanted), found)
    return differences + [f"Fleetline, {hub.failure}"] * bool(hub.failure)


def check(seeds: Sequence[int]) -> list[Failure]:
    scripts = {seed: generate(seed) for seed in seeds}
    references = asyncio.run(_play(_mosquitto_bridge, scripts))
    deployment.prepare()
    players = asyncio.run(_play(_hub_bridge, scripts))
    return [
        Failure(seed, script.lines(), differences)
        for (seed, script), reference, player in zip(scripts.items(), references, players, strict=True)
        if (differences := _compare(script, reference, player))
    ]
