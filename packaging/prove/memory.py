#!/usr/bin/env python3
"""Sends bursts to three nodes in containers with a memory limit. Fails if a node is killed or a record is missing.

    packaging/prove/memory.py target/release/fleetline --limit 192
    packaging/prove/memory.py target/release/fleetline --limit 128 --refused

Needs a local Docker daemon, and pulls no image: the containers use this machine's libraries and its loopback address.
"""

import argparse
import asyncio
import base64
import contextlib
import hmac
import json
import os
import resource
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.parse
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]
NAME = f"fleetline-memory-{os.getpid()}"
DEVICE_KEY = base64.b64encode(os.urandom(32)).decode()


def docker(*arguments: str, stdin: bytes = b"") -> str:
    return subprocess.run(["docker", *arguments], input=stdin, check=True, stdout=subprocess.PIPE).stdout.decode()


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


def token(audience: str, key: str) -> str:
    audience = urllib.parse.quote(audience, safe="")
    expiry = int(time.time()) + 3600
    signature = base64.b64encode(hmac.digest(base64.b64decode(key), f"{audience}\n{expiry}".encode(), "sha256"))
    return f"SharedAccessSignature sr={audience}&sig={urllib.parse.quote(signature, safe='')}&se={expiry}"


def text(value: str) -> bytes:
    return len(value).to_bytes(2) + value.encode()


def packet(kind: int, body: bytes) -> bytes:
    head, left = [kind], len(body)
    while left > 127:
        head.append(left & 127 | 128)
        left >>= 7
    return bytes([*head, left]) + body


class Node:
    def __init__(self, root: Path, number: int, ports: list[int]) -> None:
        self.name = f"{NAME}-{number}"
        self.folder = root / str(number)
        self.ports = dict(zip(["", "peer-", "ops-", "mqtt-", "mqtt-plain-", "https-"], ports, strict=True))
        self.pid = 0
        self.peak_mib = 0

    def create(self, options: argparse.Namespace, seeds: str) -> None:
        # Each container pays for the pages of its own copy of the program, as it would on its own machine.
        self.folder.mkdir()
        binary = shutil.copy(options.binary, self.folder / "fleetline")
        with open(binary, "rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        root = self.folder.parent
        docker(
            "create", f"--name={self.name}", "--network=host", f"--user={os.getuid()}", f"--volume={root}:{root}",
            f"--memory={options.limit}m", f"--memory-swap={options.limit}m",
            *[f"--volume={path}:{path}:ro" for path in ["/lib", "/lib64", "/usr"] if os.path.exists(path)],
            *[f"--env={variable}" for variable in options.env], *options.docker,
            NAME, str(binary), "serve", f"--data={self.folder}/data", f"--seeds={seeds}", f"--cluster-key={root}/key",
            "--amqp-listen=off", "--kafka-listen=off", "--mqtt-open",
            *[f"--{name}listen=127.0.0.1:{port}" for name, port in self.ports.items()],
        )

    def start(self) -> None:
        docker("start", self.name)
        self.pid = int(docker("inspect", "--format={{.State.Pid}}", self.name)) or -1

    def kill(self) -> None:
        self.pid = 0
        docker("kill", self.name)
        docker("wait", self.name)

    async def watch(self) -> None:
        """Records the peak of the memory that the kernel can't reclaim, and fails when the node has ended."""
        with contextlib.suppress(OSError, IndexError):
            while True:
                if self.pid:
                    kib = Path(f"/proc/{self.pid}/status").read_text().split("RssAnon:")[1].split()[0]
                    self.peak_mib = max(self.peak_mib, int(kib) >> 10)
                await asyncio.sleep(0.05)
        raise RuntimeError(f"{self.name} has ended with status {docker('wait', self.name).strip()}")


class Cluster:
    def __init__(self, root: Path, binary: str, limit: int) -> None:
        # Per node: seven eighths of the connections that the limit allows (docs/deploy/sizing.md), and at most 900.
        self.connections = min(900, (limit - 160) * 14)
        ports = free_ports(18)
        self.nodes = [Node(root, number, ports[number::3]) for number in range(3)]
        self.context = self.nodes[0].folder / "data/client"
        self.command = [binary, "--context", str(self.context)]
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.logins = asyncio.Semaphore(100)
        self.acknowledged = 0
        self.owner_token = ""

    async def cli(self, arguments: str, stdin: bytes = b"", stdout: int = subprocess.PIPE) -> bytes:
        process = await asyncio.create_subprocess_exec(
            *self.command, *arguments.split(), stdin=subprocess.PIPE, stdout=stdout, stderr=subprocess.PIPE
        )
        try:
            output, error = await process.communicate(stdin)
        except asyncio.CancelledError:
            process.kill()
            await process.wait()
            raise
        if process.returncode:
            raise RuntimeError(f"fleetline {arguments}: {error.decode()}")
        return output

    async def partitions(self) -> list[dict[str, Any]]:
        return json.loads(await self.cli("cluster status --json"))["partitions"]

    async def settle(self) -> None:
        """Waits until every partition has a leader and three replicas that have caught up."""
        while True:
            with contextlib.suppress(RuntimeError):
                partitions = await self.partitions()
                if all(one["leader"] and len(one["voters"]) == 3 and not one["lag"] for one in partitions):
                    return
            await asyncio.sleep(2)

    async def connect(self, number: int, port: str) -> Connection:
        address = self.nodes[number % 3].ports[port]
        return await asyncio.open_connection("127.0.0.1", address, ssl=self.tls, server_hostname="localhost")

    async def post(self, number: int, path: str, authorization: str, body: bytes) -> None:
        while True:
            reader, writer = await self.connect(number, "https-")
            head = f"POST {path}?api-version=2021-04-12 HTTP/1.1\r\nHost: localhost\r\nAuthorization: {authorization}"
            writer.write(f"{head}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body)
            answer = await reader.read(4096)
            writer.transport.abort()
            if not answer.startswith(b"HTTP/1.1 503"):
                assert answer.startswith(b"HTTP/1.1 20"), answer
                return
            await asyncio.sleep(1)

    async def log_in(self, number: int, client: str, *credentials: str) -> Connection:
        async with self.logins:
            reader, writer = await self.connect(number, "mqtt-")
            head = text("MQTT") + bytes([4, 0xC2 if credentials else 2, 0, 0])
            writer.write(packet(0x10, head + b"".join(map(text, [client, *credentials]))))
            answer = await reader.read(4)
        if answer in (b"", b"\x20\2\0\3"):  # A temporary failure closes the connection, or is "server unavailable".
            writer.transport.abort()
            await asyncio.sleep(1)
            return await self.log_in(number, client, *credentials)
        assert answer == b"\x20\2\0\0", answer
        return reader, writer

    async def produce(self, count: int, size: int, producers: int = 1) -> None:
        command = f"stream produce --count {count} --size {size}"
        await asyncio.gather(*[self.cli(command) for _ in range(producers)])
        self.acknowledged += count * producers

    async def devices(self, devices: int, count: int, size: int) -> None:
        names = [f"d{number}" for number in range(devices)]
        connections = await asyncio.gather(*[
            self.log_in(number, name, f"localhost/{name}/?api-version=2021-04-12", device_token(name))
            for number, name in enumerate(names)
        ])
        await asyncio.gather(*[
            publish(connection, f"devices/{name}/messages/events/", count, size)
            for name, connection in zip(names, connections, strict=True)
        ])
        self.acknowledged += devices * count


def device_token(name: str) -> str:
    return token(f"localhost/devices/{name}", DEVICE_KEY)


async def publish(connection: Connection, topic: str, count: int, size: int) -> None:
    """Sends all messages without waiting, and then expects their acknowledgements."""
    reader, writer = connection
    body = os.urandom(size)
    ids = [number.to_bytes(2) for number in range(1, count + 1)]
    writer.write(b"".join(packet(0x32, text(topic) + one + body) for one in ids))
    assert await reader.readexactly(4 * count) == b"".join(b"\x40\2" + one for one in ids)
    writer.transport.abort()


async def start(cluster: Cluster) -> None:
    for node in cluster.nodes:
        node.start()
    await cluster.settle()
    cluster.tls.load_verify_locations(cluster.context / "authority.pem")
    key = (cluster.context / "hub.json").read_text().split("iothubowner;SharedAccessKey=")[1].split('"')[0]
    cluster.owner_token = token("localhost", key) + "&skn=iothubowner"
    keys = {"type": "sas", "symmetricKey": {"primaryKey": DEVICE_KEY, "secondaryKey": DEVICE_KEY}}
    for first in range(0, 3 * cluster.connections, 100):
        rows = [{"id": f"d{first + at}", "importMode": "createOrUpdate", "authentication": keys} for at in range(100)]
        await cluster.post(0, "/devices", cluster.owner_token, json.dumps(rows).encode())


async def https(cluster: Cluster) -> None:
    body = os.urandom(250_000)
    count = min(500, cluster.connections)
    await asyncio.gather(*[
        cluster.post(0, f"/devices/d{number}/messages/events", device_token(f"d{number}"), body)
        for number in range(count)
    ])
    cluster.acknowledged += count


async def http_producers(cluster: Cluster) -> None:
    """The REST API of Event Hubs, whose batches reach a partition in the same way as those of AMQP and Kafka."""
    body = os.urandom(500_000)
    await asyncio.gather(*[
        cluster.post(number, "/localhost/messages", cluster.owner_token, body) for number in range(150)
    ])
    cluster.acknowledged += 150


async def slow_subscribers(cluster: Cluster) -> None:
    subscribers = await asyncio.gather(*[cluster.log_in(0, f"s{number}") for number in range(200)])
    for _, writer in subscribers:
        writer.write(packet(0x82, b"\0\1" + text("burst/#") + b"\1"))
    for reader, _ in subscribers:
        assert await reader.readexactly(5) == b"\x90\3\0\1\1"
    publishers = await asyncio.gather(*[cluster.log_in(number, f"p{number}") for number in range(30)])
    await asyncio.gather(*[publish(one, f"burst/{at}", 4, 1_000_000) for at, one in enumerate(publishers)])
    for _, writer in subscribers:
        writer.transport.abort()


async def slow_consumers(cluster: Cluster) -> None:
    """Consumers whose output nobody reads."""
    consumers = [subprocess.Popen([*cluster.command, "stream", "consume"], stdout=subprocess.PIPE) for _ in range(8)]
    try:
        await cluster.produce(1_500, 60_000)
    finally:
        for consumer in consumers:
            consumer.kill()
            consumer.wait()


async def catch_up(cluster: Cluster) -> None:
    cluster.nodes[2].kill()
    await cluster.produce(12_000, 16_000)
    cluster.nodes[2].start()
    await cluster.produce(2_000, 16_000)
    await cluster.settle()


async def crash(cluster: Cluster) -> None:
    await cluster.produce(3_000, 60_000)
    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes:
        node.start()
    await cluster.settle()


async def read_all(cluster: Cluster) -> None:
    """Ends only when as many records were read as were acknowledged."""
    await cluster.cli(f"stream consume --max {cluster.acknowledged}", stdout=subprocess.DEVNULL)


async def snapshots(cluster: Cluster) -> None:
    """Retention deletes records that a node has missed, so that it needs snapshots."""
    ends = {one["partition"]: one["end"] for one in await cluster.partitions()}
    cluster.nodes[2].kill()
    await cluster.produce(16_000, 16_000)
    await cluster.cli("cluster retention 1d 4MiB --yes")
    while sum(one["start"] > ends.get(one["partition"], 0) for one in await cluster.partitions()) < 16:
        await asyncio.sleep(2)
    cluster.nodes[2].start()
    await cluster.settle()


STEPS: dict[str, Callable[[Cluster], Awaitable[None]]] = {
    "start": start,
    "large-records": lambda cluster: cluster.produce(400, 60_000, producers=8),
    "small-records": lambda cluster: cluster.produce(40_000, 1_000, producers=4),
    "many-devices": lambda cluster: cluster.devices(3 * cluster.connections, 40, 1_000),
    "large-messages": lambda cluster: cluster.devices(900, 1, 250_000),
    "https": https,
    "http-producers": http_producers,
    "slow-subscribers": slow_subscribers,
    "slow-consumers": slow_consumers,
    "catch-up": catch_up,
    "crash": crash,
    "read-all": read_all,
    "snapshots": snapshots,
}


async def run(cluster: Cluster, steps: list[str]) -> None:
    async with asyncio.TaskGroup() as tasks:
        watchers = [tasks.create_task(node.watch()) for node in cluster.nodes]
        for name in steps:
            began = time.monotonic()
            for node in cluster.nodes:
                node.peak_mib = 0
            try:
                await asyncio.wait_for(STEPS[name](cluster), 600)
            finally:
                peaks = [node.peak_mib for node in cluster.nodes]
                print(f"{name:18}{time.monotonic() - began:4.0f} s   peak MiB {peaks}", flush=True)
        for watcher in watchers:
            watcher.cancel()
    print(f"ok: no node was killed, and {cluster.acknowledged} records were acknowledged")


def expect_refusal(cluster: Cluster, limit: int) -> None:
    """Each node must exit by itself, name the cause, and write nothing."""
    for node in cluster.nodes:
        command = ["docker", "start", "--attach", node.name]
        ended = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        print(f"status {ended.returncode}: {ended.stderr.strip()}")
        assert 0 < ended.returncode < 128
        assert f"the memory limit is {limit} MiB, but a node needs at least" in ended.stderr
        assert not (node.folder / "data").exists()
    print("ok: every node refused to start")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("--limit", type=int, default=192, help="each node's memory in MiB")
    parser.add_argument("--refused", action="store_true", help="expect that the nodes refuse this limit")
    parser.add_argument("--only", nargs="+", choices=list(STEPS)[1:], default=list(STEPS)[1:])
    parser.add_argument("--env", action="append", default=[], metavar="NAME=VALUE", help="a variable for the nodes")
    parser.add_argument("--docker", action="append", default=[], metavar="FLAG", help="a flag for `docker create`")
    options = parser.parse_args()
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    for name in [name for name in os.environ if name.startswith("FLEETLINE_")]:
        del os.environ[name]
    with contextlib.ExitStack() as cleanup:
        # /tmp may be in memory, where files would count towards the limit.
        root = Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        (root / "key").write_bytes(subprocess.check_output([options.binary, "cluster", "prepare"]))
        docker("import", "-", NAME, stdin=bytes(1024))
        cleanup.callback(docker, "rmi", NAME)
        cluster = Cluster(root, options.binary, options.limit)
        for node in cluster.nodes:
            node.create(options, ",".join(f"127.0.0.1:{seed.ports['']}" for seed in cluster.nodes))
            cleanup.callback(docker, "rm", "--force", node.name)
        if options.refused:
            expect_refusal(cluster, options.limit)
            return
        try:
            asyncio.run(run(cluster, ["start", *options.only]))
        except (Exception, KeyboardInterrupt):
            for node in cluster.nodes:
                print(node.name, docker("inspect", "--format={{json .State}}", node.name), file=sys.stderr)
                subprocess.run(["docker", "logs", "--tail=10", node.name], check=False)
            raise


if __name__ == "__main__":
    main()
