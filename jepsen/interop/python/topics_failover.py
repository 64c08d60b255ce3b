"""Sessions of `gmqtt` and of Mosquitto's command-line clients go on at another node when theirs is killed."""

import asyncio
import contextlib
import ssl
import subprocess
import threading
from typing import Any

import gmqtt

from kit import WAIT_S, case, equal, hub, main, runner, until
from kit_topics import PASSWORD, make_client, named

COUNT = 50


def kill_first_node() -> None:
    """Whoever connects from now on comes to the second."""
    runner.target(node=1)
    runner.kill(node=0)


@case("cluster.topics.gmqtt", "cluster")
def with_gmqtt() -> None:
    """Everything comes that was on its way. The package hands on a repetition of QoS 2 like a new message."""
    root = named("gmqtt")
    runner.target(node=0)
    make_client(root)
    sent: set[str] = set()
    come: set[str] = set()

    async def on_message(_client: Any, _topic: str, payload: bytes, _qos: int, _properties: Any) -> int:
        come.add(payload.decode())
        return 0

    async def connected() -> Any:
        client = gmqtt.Client(root, clean_session=False, session_expiry_interval=600)
        client.set_auth_credentials(root, PASSWORD)
        client.set_config({"reconnect_delay": 0.5})
        client.on_message = on_message
        await client.connect("localhost", 8883, ssl=ssl.create_default_context(cafile=hub()["authority"]))
        return client

    def publish(client: Any) -> None:
        for qos in [1, 2] * COUNT:
            text = f"{qos}:{len(sent)}"
            client.publish(f"{root}/{qos}", text, qos=qos)
            sent.add(text)

    async def run() -> None:
        client, subscribed = await connected(), asyncio.Event()
        client.on_subscribe = lambda *_: subscribed.set()
        client.subscribe(f"{root}/#", qos=2)
        await asyncio.wait_for(subscribed.wait(), WAIT_S)
        publish(client)
        # It holds up the loop, so nothing of these is acknowledged by then.
        kill_first_node()
        await asyncio.to_thread(until, "what was on its way", lambda: come == sent)
        publish(client)
        await asyncio.to_thread(until, "what was sent behind it", lambda: come == sent)
        # Answers to the last messages may still come, which Python's TLS takes for an error.
        with contextlib.suppress(ssl.SSLError):
            await client.disconnect()

    asyncio.run(run())
    runner.start(node=0)


@case("cluster.topics.mosquitto", "cluster")
def with_mosquitto() -> None:
    """`mosquitto_sub` gets what was published while it was away, before and after its node died."""
    root = named("mosq")
    runner.target(node=0)
    make_client(root)
    common = ["-h", "localhost", "-p", "8883", "--cafile", hub()["authority"], "-u", root, "-P", PASSWORD]
    subscribe = ["mosquitto_sub", *common, "-c", "-i", root, "-q", "2", "-t", f"{root}/#"]

    def succeed(*command: str) -> None:
        """As a script does: again, when no node has let it in."""
        until(command[0], lambda: subprocess.run(command, check=False, timeout=WAIT_S).returncode == 0)

    def publish(mark: str) -> None:
        for qos in "12":
            succeed("mosquitto_pub", *common, "-q", qos, "-t", f"{root}/{qos}", "-m", f"{mark} {qos}")

    succeed(*subscribe, "-E")
    publish("before")
    kill_first_node()
    publish("after")
    wanted, come = {"before 1", "before 2", "after 1", "after 2"}, set[str]()

    def listen() -> bool:
        with subprocess.Popen(subscribe, stdout=subprocess.PIPE, text=True) as reader:
            limit = threading.Timer(WAIT_S, reader.kill)
            limit.start()
            while come < wanted and reader.stdout and (line := reader.stdout.readline()):
                come.add(line.strip())
            limit.cancel()
            reader.kill()
        return not come < wanted

    until("everything has come", listen)
    equal(come, wanted, "messages")
    runner.start(node=0)


main()
