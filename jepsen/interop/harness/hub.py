"""A hub of one or three real `fleetline` processes, with relays in front of them when a case breaks the network.

`site.py` starts each in a network of its own, because SDKs know no other ports than 8883, 443 and 5671. Data folders
and logs lie under `target/interop/run/KIND` and stay for reading.

Invariant: `Hub.start` returns when every node answers `/readyz`, `client/hub.json` is there, a REST
request succeeds and, in a cluster, every partition has all its replicas.
"""

import contextlib
import itertools
import json
import os
import shutil
import socket
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path

from . import namespace
from .balancer import Balancer, configuration
from .catalog import DOTNET
from .cgroup import MemoryGroup
from .proxy import Relay
from .records import Reader
from .rest import Rest
from .store import STORES, Store

# Nodes, and whether relays or a load balancer stand on 8883, 443 and 5671. What a case names behind a slash keeps those
# together that need the same: `tiers/python` is a hub of the kind `tiers` for one function app.
KINDS = {
    "single": (1, False),
    "lone": (1, False),
    "stored-s3": (1, False),
    "stored-azure": (1, False),
    "backup-s3": (1, False),
    "backup-azure": (1, False),
    "relayed": (1, True),
    "cluster": (3, True),
    "balanced": (3, True),
    "five-nodes": (5, True),
    "limited": (3, True),
    "limited-node": (1, False),
    "tiers": (1, False),
    "tiers-cluster": (3, True),
    "tiers-small-disks": (3, True),
}
REPLICAS = 3
# The memory of each node of the kinds `limited` and `limited-node`.
MEMORY_LIMIT_BYTES = 256 << 20
# The disk of each node of the kind `tiers-small-disks`, and the options that suit such a disk.
SMALL_DISK_BYTES = 256 << 20
SMALL_DISK_OPTIONS = {"FLEETLINE_DISK_RESERVE": "16MiB", "FLEETLINE_LOG_SEGMENT": "4MiB"}
# Their cases break nothing that others need: many run at a time.
SHARED = {"single"}
# Where Python and Node functions find their packages (`broker/services/workers/setup.sh`); a kind named `tiers` runs them.
WORKERS = os.path.join(
    os.path.dirname(os.path.abspath(__file__)), os.pardir, os.pardir, os.pardir, "target", "workers"
)
MQTT, HTTPS, AMQP = ("127.0.0.1", 8883), ("127.0.0.1", 443), ("127.0.0.1", 5671)
# A bound for hangs.
START_S_MAX = 300


class NodeEnded(Exception):
    """A process ended that should run. Not a RuntimeError: waiting goes on over those."""


# Below those that the kernel gives to connections: one of these could take a port before its node listens there.
_ports = itertools.count(20_000)


def _free_port():
    for port in _ports:
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port


def until(what, check, within_s=START_S_MAX):
    """Calls `check` until it gives something; the last error is in the message when it never does."""
    end, last, pause = time.monotonic() + within_s, None, 0.05
    while time.monotonic() < end:
        try:
            if found := check():
                return found
        except (OSError, RuntimeError, ValueError) as error:
            last = error
        time.sleep(pause)
        pause = min(pause * 1.5, 0.5)
    raise RuntimeError(f"{what}: not within {within_s} s ({last})")


class Node:
    """One process. It keeps its ports and its folder over restarts."""

    def __init__(self, binary, folder, mqtt, https, amqp, environment=None):
        self.binary, self.folder, self.environment = binary, folder, environment
        self.mqtt, self.https, self.amqp = mqtt, https, amqp
        self.native, self.peer, self.ops, self.plain, self.http, self.amqp_plain, self.kafka, self.kafka_plain = (
            ("127.0.0.1", _free_port()) for _ in range(8)
        )
        self.process, self.workers = None, None
        self.memory_group: MemoryGroup | None = None

    def start(self, *more):
        arguments = [self.binary, "serve", "--data", self.folder]
        for flag, address in (
            ("listen", self.native),
            ("peer-listen", self.peer),
            ("ops-listen", self.ops),
            ("mqtt-listen", self.mqtt),
            ("mqtt-plain-listen", self.plain),
            ("https-listen", self.https),
            ("amqp-listen", self.amqp),
            ("amqp-plain-listen", self.amqp_plain),
            ("kafka-listen", self.kafka),
            ("kafka-plain-listen", self.kafka_plain),
        ):
            arguments += [f"--{flag}", "%s:%d" % address]
        if self.workers:
            arguments += ["--workers", self.workers]
        if self.memory_group:
            arguments = self.memory_group.command(arguments)
        with open(f"{self.folder}.log", "ab") as log:
            self.process = subprocess.Popen(
                [*arguments, *more], stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self.environment
            )

    def wait_ready(self):
        until(f"node {self.folder} ready", self._is_ready)

    def _is_ready(self):
        self.check_alive()
        with urllib.request.urlopen("http://%s:%d/readyz" % self.ops, timeout=5) as answer:
            return answer.status == 200

    def check_alive(self):
        if self.process is not None and self.process.poll() is not None:
            raise NodeEnded(f"node ended ({self.process.returncode}), see {self.folder}.log")

    def number(self):
        """The id that the cluster gave it."""
        with open(os.path.join(self.folder, "node.json"), encoding="utf-8") as file:
            return json.load(file)["node"]

    def kill(self):
        """SIGKILL, and waits until it is gone."""
        self.process.kill()
        self.process.wait()
        self.process = None

    def stop(self):
        """SIGTERM, and waits until it has ended in good order."""
        self.process.terminate()
        self.process.wait()
        self.process = None


class Hub:
    """The nodes of one kind, their relays, REST, the reader of their stream and the store of their files."""

    def __init__(self, binary, home, kind, packages, name=None):
        self.binary, self.kind, self.packages = binary, kind.partition("/")[0], packages
        self.home = os.path.join(home, (name or kind).replace("/", "-"))
        self.deployed = {}
        self.nodes, self.relays, self.reader, self.rest, self.store = [], {}, None, None, None
        self.balancer = None
        # Why the nodes run without the limit of their memory or disk, if they do.
        self.limit_problem: str | None = None

    def start(self):
        count, relayed = KINDS[self.kind]
        shutil.rmtree(self.home, ignore_errors=True)
        os.makedirs(self.home)
        if what := STORES.get(self.kind):
            self.store = Store(what(self.packages, _free_port()), os.path.join(self.home, "store.log"))
            self.store.wait_ready()
        environment = self.store.environment() if self.store else dict(os.environ)
        environment["FLEETLINE_FILES_FOLDER"] = os.path.join(self.home, "files")
        # `dotnet/build.sh` links to the program that it has used.
        environment["DOTNET_ROOT"] = os.path.dirname(os.path.realpath(os.path.join(os.path.dirname(DOTNET), "dotnet")))
        for number in range(1, count + 1):
            mqtt, https, amqp = (
                (("127.0.0.1", _free_port()) for _ in range(3)) if relayed else (MQTT, HTTPS, AMQP)
            )
            node = Node(self.binary, os.path.join(self.home, f"n{number}"), mqtt, https, amqp, environment)
            node.workers = os.path.realpath(WORKERS) if self.kind.startswith("tiers") else None
            self.nodes.append(node)
            if self.kind.startswith("limited"):
                self._limit_memory(node)
            if self.kind == "tiers-small-disks":
                self._limit_disk(node)
            partitions = "32" if node.memory_group else "4"
            node.start(*(["--join", self._token()] if number > 1 else ["--partitions", partitions]))
            node.wait_ready()
        if self.kind == "balanced":
            self._start_balancer()
        elif relayed:
            self.relays = {
                "mqtt": Relay(MQTT, self.nodes[0].mqtt),
                "https": Relay(HTTPS, self.nodes[0].https),
                "amqp": Relay(AMQP, self.nodes[0].amqp),
            }
        if count > 1:
            until("every partition replicated", self._is_replicated)
        self.path = os.path.join(self.context, "hub.json")
        hub = until("client/hub.json", self._read_hub)
        self.rest = Rest(hub, keeps=not relayed)
        self.wait_rest()
        self.write_endpoints()
        # The reader keeps all records in memory, and these hubs get up to a gigabyte.
        if not self.kind.startswith(("backup-", "tiers-small-disks")):
            self.reader = Reader(self.binary, self.context, os.path.join(self.home, "reader.log"))

    def _limit_memory(self, node: Node) -> None:
        try:
            node.memory_group = MemoryGroup(os.path.basename(node.folder), MEMORY_LIMIT_BYTES)
        except OSError as error:
            self.limit_problem = str(error)

    def _limit_disk(self, node: Node) -> None:
        node.environment = (node.environment or {}) | SMALL_DISK_OPTIONS
        try:
            namespace.mount_small_disk(node.folder, SMALL_DISK_BYTES)
        except OSError as error:
            self.limit_problem = str(error)

    def _start_balancer(self):
        own = {"mqtt": MQTT, "https": HTTPS, "amqp": AMQP}
        ports = {name: (address, [getattr(node, name) for node in self.nodes]) for name, address in own.items()}
        self.balancer = Balancer(configuration(ports, Path(self.nodes[0].folder, "certs")), Path(self.home))

    @property
    def context(self):
        return os.path.join(self.nodes[0].folder, "client")

    def _read_hub(self):
        with open(self.path, encoding="utf-8") as file:
            return json.load(file)

    def wait_rest(self):
        def answers():
            if self.balancer and (failure := self.balancer.failure()):
                raise NodeEnded(failure)
            return self.rest.request("GET", "/devices?top=1")["status"] == 200

        until("REST answers", answers)

    def write_endpoints(self):
        """All nodes, so that the reader lives on when one is down."""
        with open(os.path.join(self.context, "endpoints"), "w", encoding="utf-8") as file:
            file.writelines("%s:%d\n" % node.native for node in self.nodes)

    def fleetline(self, *arguments, variables=None):
        """Runs `fleetline` as an administrator, and with the keys of the store. Gives what it prints."""
        command = [self.binary, *arguments, "--context", self.context]
        environment = self.store and self.store.environment() | (variables or {})
        done = subprocess.run(command, env=environment, input="", capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise RuntimeError(f"fleetline {arguments}: {done.stdout}{done.stderr}")
        return done.stdout

    def lose_all(self, place, resumes=True, variables=None):
        """Every node loses its disk. The first is restored from the backup at `place`, and the others join it."""
        for node in self.nodes:
            node.kill()
            os.rename(node.folder, tempfile.mkdtemp(prefix="lost-", dir=self.home))
        first, *others = self.nodes
        self.fleetline("restore", place, "--data", first.folder, variables=variables)
        first.start()
        first.wait_ready()
        if resumes:
            self.fleetline("cluster", "resume")
        for node in others:
            node.start("--join", self._token())
            node.wait_ready()
        if others:
            until("every partition replicated", self._is_replicated)
            self.write_endpoints()
        self.wait_rest()

    def deploy(self, folder, app, settings):
        """Deploys a function app as its user does, and waits until it runs. Once is enough for all cases."""
        given = [word for name, value in settings.items() for word in ("--setting", f"{name}={value}")]
        if self.deployed.get(app) != [folder, *given]:
            self.functions("deploy", folder, "--app", app, *given)
            self.deployed[app] = [folder, *given]

    def functions(self, *arguments):
        """Runs `fleetline functions`. Gives what it prints."""
        authority, https = self.rest.hub["authority"], "localhost:%d" % self.running().https[1]
        return self.fleetline("functions", "--https", https, "--ca-file", authority, *arguments)

    def console(self):
        """The address of the operator's page, as `fleetline console` prints it."""
        authority, https = self.rest.hub["authority"], "localhost:%d" % self.running().https[1]
        return self.fleetline("console", "--https", https, "--ca-file", authority)

    def running(self):
        """The first node that runs."""
        return next(node for node in self.nodes if node.process is not None)

    def _token(self):
        words = self.fleetline("cluster", "token").split()
        return next(word for word in words if word.startswith("flt1."))

    def _partition_states(self):
        return json.loads(self.fleetline("cluster", "status", "--json"))["partitions"]

    def leader_of(self, device):
        """The place of the node that leads the partition of a device."""
        partitions = self.reader.partitions
        until(f"partition of {device}", lambda: device in partitions)
        partition = partitions[device]
        leader = until(f"leader of partition {partition}", lambda: self._leader(partition))
        return next(place for place, node in enumerate(self.nodes) if node.number() == leader)

    def _leader(self, partition):
        return next(state["leader"] for state in self._partition_states() if state["partition"] == partition)

    def _is_replicated(self):
        partitions = self._partition_states()
        return partitions and all(
            len(p["voters"]) == min(len(self.nodes), REPLICAS) and p["leader"] is not None for p in partitions
        )

    def restore(self):
        """Everything as after `start`: relays open and on the first node, every node running. Between cases."""
        for node in self.nodes:
            if node.process is None:
                node.start()
        for node in self.nodes:
            node.wait_ready()
        for name, relay in self.relays.items():
            relay.target(getattr(self.nodes[0], name))
            relay.release()
        if len(self.nodes) > 1:
            until("every partition replicated", self._is_replicated)
        self.wait_rest()
        if self.kind == "tiers-cluster":
            # Each case has its own app. The timers of earlier apps would keep their workers running on the nodes.
            for app in list(self.deployed):
                self._delete_app(app)

    def _delete_app(self, app: str) -> None:
        # A node has just restarted, so a change of leader can leave the outcome of a request unknown.
        def is_deleted() -> bool:
            self.rest.expect("DELETE", f"/functions/apps/{app}", wanted=(204, 404))
            return True

        until(f"app {app} deleted", is_deleted)
        del self.deployed[app]

    def cpu_s(self):
        """What the nodes that run have used of the processors, with those of their workers that have ended."""
        ticks = 0
        for node in self.nodes:
            if node.process is not None and node.process.poll() is None:
                with open(f"/proc/{node.process.pid}/stat", encoding="utf-8") as file:
                    # The second field, a name in brackets, may have spaces.
                    ticks += sum(map(int, file.read().rpartition(")")[2].split()[11:15]))
        return ticks / os.sysconf("SC_CLK_TCK")

    def close(self):
        if self.reader:
            self.reader.close()
        for relay in self.relays.values():
            relay.close()
        if self.balancer:
            self.balancer.close()
        for node in self.nodes:
            if node.process is not None and node.process.poll() is None:
                node.kill()
            if node.memory_group:
                node.memory_group.remove()
        if self.store:
            self.store.close()
