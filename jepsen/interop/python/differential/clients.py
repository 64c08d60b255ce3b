"""Plays scripts for clients on Mosquitto and on the runner's hub, and compares the results."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace

from kit_mosquitto import Mosquitto

from . import deployment, permitted
from .comparison import Failure, compare, differing
from .connection import Message
from .generator import generate
from .player import Outcome, Player
from .steps import WORKERS, Connect, Resume, Script, Step

# Mosquitto keeps all messages, and sends a copy for each matching subscription with every version of MQTT.
SETTINGS = "log_dest none\nmax_queued_messages 100000\nmax_inflight_messages 0\nallow_duplicate_messages true\n"
SCRIPTS_AT_A_TIME = 25


async def _play_part(players: list[Player], parts: list[list[Step]]) -> None:
    turns = asyncio.Semaphore(SCRIPTS_AT_A_TIME)

    async def play(player: Player, steps: list[Step]) -> None:
        async with turns:
            await player.play(steps)

    await asyncio.gather(*map(play, players, parts, strict=True))


def _play(players: list[Player], scripts: list[Script], outage: Callable[[], None]) -> None:
    asyncio.run(_play_part(players, [script.without_workers for script in scripts]))
    asyncio.run(_play_part(players, [script.before_outage for script in scripts]))
    outage()
    asyncio.run(_play_part(players, [script.after_outage for script in scripts]))


def _last_values(messages: list[Message], topics: set[str]) -> list[Message]:
    last = {one.topic: replace(one, retain=False, qos=1) for one in messages if one.qos and one.topic in topics}
    return [last[topic] for topic in sorted(last)]


def _compare_step(step: Step, expected: Outcome, found: Outcome, has_old_backlog: bool) -> list[str]:
    differences = []
    if expected.answers != found.answers:
        differences.append(f"answers\n    Mosquitto: {expected.answers}\n    Fleetline: {found.answers}")
    for client in sorted({*expected.received, *found.received} - {WORKERS}):
        theirs, ours = permitted.one_copy(expected.received.get(client, [])), found.received.get(client, [])
        is_returning = isinstance(step, Connect | Resume) and step.client == client
        resubscribes = is_returning and isinstance(step, Connect) and step.subscribe is not None
        retained = {one for one in theirs if one.retain and resubscribes}
        lost: set[Message] = set()
        if is_returning and has_old_backlog:
            lost = permitted.beyond_queue([one for one in theirs if one not in retained]) - set(ours)
        # MQTT leaves open whether a connection gets the will of the connection that it replaces.
        theirs, ours = ([one for one in both if not one.topic.endswith(f"/will/{client}")] for both in (theirs, ours))
        # No older waiting message may follow a retained message.
        topics = {one.topic for one in retained if one.qos}
        differences += differing(f"{client}, last values", _last_values(theirs, topics), _last_values(ours, topics))
        theirs = [one for one in theirs if one not in lost]
        differences += compare(client, theirs, ours)
    return differences


def _compare(script: Script, mosquitto: Player, hub: Player) -> list[str]:
    differences = [f"Mosquitto, {mosquitto.failure}"] if mosquitto.failure else []
    # The clients that have received messages since the log was emptied.
    returned: set[str] = set()
    results = zip(script.steps, mosquitto.outcomes, hub.outcomes, strict=False)
    for number, (step, expected, found) in enumerate(results):
        is_after = number >= script.outage
        has_old_backlog = is_after and isinstance(step, Connect | Resume) and step.client not in returned
        differences += [f"step {number}: {line}" for line in _compare_step(step, expected, found, has_old_backlog)]
        if is_after:
            returned.update(expected.received)
    if hub.failure:
        return [*differences, f"Fleetline, {hub.failure}"]
    theirs, ours = (sorted(player.jobs(), key=str) for player in (mosquitto, hub))
    if theirs != ours:
        theirs, ours = ([job for job in jobs if theirs.count(job) != ours.count(job)] for jobs in (theirs, ours))
    return differences + differing("only one side's workers have received these", theirs, ours)


def check(seeds: Sequence[int]) -> list[Failure]:
    scripts = [generate(seed) for seed in seeds]
    roots = [deployment.new_root(seed) for seed in seeds]
    mosquitto = Mosquitto(SETTINGS)
    try:
        references = [Player([mosquitto.port], root) for root in roots]
        _play(references, scripts, outage=lambda: None)
    finally:
        mosquitto.end()
    deployment.prepare()
    ports = deployment.ports()
    players = [Player(ports, root, reference) for root, reference in zip(roots, references, strict=True)]
    _play(players, scripts, outage=deployment.restart_and_empty_log)
    return [
        Failure(seed, script.lines(), differences)
        for seed, script, reference, player in zip(seeds, scripts, references, players, strict=True)
        if (differences := _compare(script, reference, player))
    ]
