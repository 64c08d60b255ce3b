"""Prepares the runner's hub for scripts, and puts it through an outage."""

import asyncio
import json
import secrets

from clauses.wire import V5
from kit import runner, until

from .connection import Connection, Message, Stuck
from .steps import QUEUE_MAX

# The numbers of topic partitions.
TOPIC_PARTITIONS = range(4096, 65536)
# Enough keys to reach every partition.
PROBES = 64


def fleetline(*arguments: str) -> str:
    return runner.fleetline(arguments=arguments)


def new_root(seed: int) -> str:
    """A topic level and a prefix of client IDs that no other script has."""
    return f"s{seed}x{secrets.token_hex(3)}"


def ports() -> list[int]:
    return [node["plain"] for node in runner.info()["ports"]]


async def _serves(port: int) -> bool:
    probe = Connection("probe", "probes", V5, [])
    try:
        await probe.open(port)
        await probe.publish(*(Message(f"~/{number}", "probe", 1) for number in range(PROBES)))
    except (Stuck, OSError):
        return False
    finally:
        probe.abort()
    return True


def wait_until_serving() -> None:
    for port in ports():
        until("a node serves MQTT clients", lambda port=port: asyncio.run(_serves(port)))


def prepare() -> None:
    """Clients are anonymous, because checking passwords would take most of the time."""
    fleetline("hub", "settings", "set", "mqtt", f"maxQueuedMessages={QUEUE_MAX}")
    rule = ("test.networks=127.0.0.1/32", "test.publish=#", "test.subscribe=#")
    fleetline("hub", "settings", "set", "mqtt-anonymous", *rule)
    wait_until_serving()


def _logs() -> dict[int, range]:
    partitions = json.loads(fleetline("cluster", "status", "--json"))["partitions"]
    return {
        one["partition"]: range(one["start"], one["end"]) for one in partitions if one["partition"] in TOPIC_PARTITIONS
    }


def restart_and_empty_log() -> None:
    """Restarts the nodes one by one, and waits until retention has deleted all messages so far."""
    before = _logs()
    fleetline("cluster", "retention", "1s", "10GiB", "--yes")
    for node in range(len(ports())):
        runner.stop(node=node)
        runner.start(node=node)
    # Retention keeps the newest batch of a partition. The probes take that place.
    wait_until_serving()

    def is_empty() -> bool:
        logs = _logs()
        return all(number in logs and logs[number].start >= old.stop for number, old in before.items())

    until("retention deletes the messages", is_empty, pause_max_s=2)
    fleetline("cluster", "retention", "1d", "10GiB")
