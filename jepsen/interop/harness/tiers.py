"""The tier of each case. This is the only place that assigns tiers.

A case is in `test` if `TEST` names it, in `release` if a rule of `RELEASE` moves it, and otherwise in `all`. `setup.sh`
installs what each tier needs, and `run.py` checks these tables on every run.
"""

from fnmatch import fnmatchcase
from typing import NamedTuple

NAMES = ("test", "all", "release")

# A real client for each protocol. The cases are listed by file, because this tier loads no other files.
# These files may import only what `setup.sh test` installs. They must work with Python 3.11 and Node 18.
TEST = {
    "python/device.py": (
        "python.mqtt.send_message",
        "python.mqtt.commands",
        "python.mqtt.methods",
        "python.mqtt.twin",
        "python.ws.send_message",
    ),
    "node/device_amqp.js": ("node.amqp.sendEvent", "node.amqp.commands"),
    "node/http.js": ("node.http.sendEvent",),
    "python/topics.py": ("topics.paho.qos", "topics.paho.retained"),
    "node/service.js": ("service.node.devices", "service.node.twins", "service.node.query"),
    "python/events.py": ("events.python.tcp.layout", "events.python.tcp.producer"),
    "python/named_streams.py": ("events.streams.python.event_grid",),
    "node/kafka.js": ("kafka.node.telemetry",),
    "python/provisioning.py": ("provisioning.python.mqtt.keys",),
    "realtime/clients.js": ("realtime.node.ws.json",),
    "python/workflow_hub.py": ("workflows.hub.overheat",),
    # From a device through a function to a SignalR client.
    "functions/cases.js": ("functions.python.telemetry", "functions.node.telemetry"),
    # A node of three is killed.
    "python/faults.py": ("cluster.python.mqtt.telemetry_survives",),
    "python/manual.py": ("manual.readme",),
}


class Feature(NamedTuple):
    """Patterns for the cases of a feature: those in `release`, and a real client that stays in `test` or `all`."""

    moved: tuple[str, ...]
    kept: str
    # Exceptions from `moved`. Another rule may still move them.
    unless: tuple[str, ...] = ()

    def moves(self, name: str) -> bool:
        """Whether this rule puts the case into `release`."""
        return _fits(name, self.moved) and not _fits(name, self.unless)


def _each(form: str, *words: str) -> tuple[str, ...]:
    return tuple(form.format(word) for word in words)


RELEASE = {
    # Only the binary of `release` runs WebAssembly. .ci/test runs these function cases in the part `functions` too.
    "apps in WebAssembly": Feature(
        ("functions.wasm.*", "functions.commands", "browser.console.partitions_and_functions"), kept="functions.start"
    ),
    # Repetitions of a call with another transport, client or hub.
    "WebSocket below MQTT and AMQP": Feature(
        ("*.ws.*", "*.amqpws.*"),
        kept="python.ws.commands",
        unless=(
            # Each SDK still sends and receives.
            *_each("*.{}", "send_message", "sendEvent", "telemetry", "message", "commands", "send_c2d_message"),
            *("events.*.producer", "provisioning.*.keys", "node.*.x509"),
            # WebSocket is the main transport of SignalR.
            *("realtime.*", "dotnet.signalr.*"),
        ),
    ),
    "devices behind a load balancer": Feature(
        _each("cluster.balanced.{}.*", "python", "node"),
        kept="cluster.balanced.python.mqtt.blob_upload",
        unless=(
            *_each("cluster.balanced.python.mqtt.{}", "send_message", "commands", "methods", "twin", "blob_upload"),
            *_each("cluster.balanced.node.mqtt.{}", "takeover", "blob_upload"),
            *_each("cluster.balanced.node.amqp.{}", "sendEvent", "commands", "methods", "twin"),
            *_each("cluster.balanced.node.http.{}", "sendEvent", "message", "blob_upload"),
        ),
    ),
    "devices on a node that fails": Feature(
        ("fault.node.mqtt.*", "fault.java.planned_restart", "cluster.node.mqtt.*"),
        kept="cluster.python.mqtt.failover",
        unless=("fault.node.mqtt.send_while_away",),
    ),
    "planned stops": Feature(
        ("*.with_sigterm", "cluster.events.node.default_retries"),
        kept="fault.node.amqp.restart_under_load",
    ),
    "a lost majority": Feature(("*.majority_lost",), kept="cluster.node.amqp.failover"),
    "the MQTT broker on a cluster": Feature(
        ("cluster.topics.*", "dotnet.cluster.mqtt.*"),
        kept="cluster.topics.paho.failover",
        unless=_each("cluster.topics.paho.{}", "failover", "shared", "narrowed"),
    ),
    "Event Hubs": Feature(
        ("events.rust.*", "cluster.events.python.failover", "cluster.events.*.leader_dies", "dotnet.cluster.events.*"),
        kept="cluster.events.node.failover",
    ),
    "AMQP services on a cluster": Feature(
        ("cluster.service.amqp.*",),
        kept="cluster.service.amqp.node.failover",
        unless=("cluster.service.amqp.node.failover",),
    ),
    "functions that fail": Feature(
        _each("functions.*.{}", "poison.single", "worker_killed", "node_killed"),
        kept="functions.cluster.python.node_killed",
        unless=("functions.python.*", "functions.cluster.python.*"),
    ),
    "the sandbox of native workers": Feature(
        _each("functions.dotnet.{}", "memory_limit", "ends_with_node"), kept="functions.custom.memory_limit"
    ),
    "large uploads": Feature(("stored.*.large_blob_upload", "stored.minio.long_name"), kept="stored.*.blocks"),
    # Cases that are slow, or that need a large installation.
    "the audit log": Feature(("service.access.auditor.long_log",), kept="service.access.auditor"),
    "MQTT applications": Feature(("*.home_assistant*", "*.node_red*"), kept="topics.paho.zigbee2mqtt"),
    "Kafka": Feature(("kafka.connect", "kafka.route_to_apache_kafka"), kept="kafka.java.*"),
    "compacted topics": Feature(("kafka.compaction.many_updates",), kept="kafka.java.*"),
    "analytics engines": Feature(
        ("cluster.kafka.spark", "cluster.kafka.streams", "manual.analytics"), kept="cluster.kafka.python.failover"
    ),
    "routes to time series databases": Feature(("routing.influxdb.victoria_metrics",), kept="routing.influxdb.points"),
    "windows in routes": Feature(("cluster.routing.postgres.windows",), kept="cluster.routing.postgres.failover"),
    "device health": Feature(
        (
            *("manual.device_health", "service.health.restore", "service.health.sensors"),
            *("routing.webhook.alarms", "workflows.hub.raise_alarm"),
        ),
        kept="service.health.devices",
    ),
    "the clauses of MQTT": Feature(("topics.clauses.quic",), kept="topics.clauses.v5"),
    "MQTT over QUIC": Feature(
        ("*topics.quic.*", "manual.quic"), kept="topics.quic.quic_go.qos", unless=("topics.quic.quic_go.qos",)
    ),
    "an authentication service": Feature(("topics.auth_service.reconnects",), kept="topics.auth_service.logins"),
    "SignalR on a cluster": Feature(("realtime.cluster.nodes_without_replica",), kept="realtime.cluster.fan_out"),
    "IoT Edge gateways": Feature(("cluster.raw.edge_hub.*",), kept="raw.edge_hub.amqp"),
    "many devices on one AMQP connection": Feature(("raw.amqp.thousand_devices",), kept="java.*.many_devices"),
    "functions with a failing destination": Feature(
        _each("functions.outside.{}", "hanging", "unreachable"), kept="functions.outside.refusing"
    ),
    "Durable Functions": Feature(("functions.node.durable_restore",), kept="functions.node.durable"),
    "samples in C#": Feature(
        ("dotnet.manual.*", "dotnet.bindings.*", "functions.dotnet.parameter_types"), kept="functions.dotnet.aspnet"
    ),
    "functions in TypeScript": Feature(("functions.typescript.telemetry.own_hub",), kept="functions.typescript.http"),
    "the manual's tutorials": Feature(
        ("manual.function_development", "manual.live_dashboard", "manual.local_development"),
        kept="manual.getting_started",
    ),
    "templates of functions": Feature(("functions.template.*", "functions.lifecycle.*"), kept="functions.develop.node"),
    "a cluster under a memory limit": Feature(("cluster.memory.*",), kept="cluster.python.mqtt.telemetry_survives"),
    "silent clients under a memory limit": Feature(("fault.memory.silent.*",), kept="fault.memory.unacknowledged"),
    "provisioning firmware": Feature(("provisioning.adafruit",), kept="provisioning.python.mqtt.keys"),
    "the Azure CLI": Feature(("service.azure_cli.*", "provisioning.azure_cli"), kept="service.python.jobs"),
    "open calls at a restart": Feature(("cluster.rolling_restart.open_calls",), kept="workflows.cluster.failover"),
    "a restart behind HAProxy": Feature(("cluster.rolling_restart.haproxy",), kept="workflows.cluster.failover"),
    "outages of the hub's readers": Feature(("cluster.outage_campaign.*",), kept="cluster.routing.postgres.failover"),
    "rate limits of webhooks": Feature(("cluster.routing.rate_limit.*",), kept="routing.webhook.signed"),
    "mail of workflows": Feature(("workflows.mail_burst",), kept="workflows.connectors.mail"),
    "backups through a bad link": Feature(("stored.*.bad_link",), kept="stored.*.backup"),
    "the console": Feature(
        ("browser.console.*",),
        kept="browser.console.overview",
        unless=_each("browser.console.{}", "overview", "device", "actions", "routing"),
    ),
}


def _first_tier() -> list[str]:
    return [name for names in TEST.values() for name in names]


def _fits(name: str, patterns: tuple[str, ...]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def _is_moved(name: str) -> bool:
    return any(feature.moves(name) for feature in RELEASE.values())


def tier_of(name: str) -> str:
    """The tier of the case with this name."""
    if name in _first_tier():
        return "test"
    return "release" if _is_moved(name) else "all"


def _fail(problems: list[str]) -> None:
    if problems:
        raise SystemExit("\n".join(f"harness/tiers.py: {problem}" for problem in problems))


def check_first_tier(names: list[str]) -> None:
    """Exits unless each case of `TEST` is among `names`, and is in no other tier."""
    _fail(
        [f"there is no case {name} in the files of TEST" for name in _first_tier() if name not in names]
        + [f"{name} is in two tiers" for name in _first_tier() if _is_moved(name)]
    )


def check(names: list[str], absent: list[str]) -> None:
    """Exits unless the tables fit the names of all cases. `absent` has patterns for cases that are not built."""
    check_first_tier(names)

    def matches(pattern: str, among: list[str]) -> bool:
        return any(fnmatchcase(name, pattern) for name in among) or any(fnmatchcase(pattern, one) for one in absent)

    earlier = [name for name in names if tier_of(name) != "release"]
    problems = []
    for title, feature in RELEASE.items():
        patterns = (*feature.moved, *feature.unless)
        problems += [f"{pattern} matches no case" for pattern in patterns if not matches(pattern, names)]
        if not matches(feature.kept, earlier):
            problems.append(f"{title}: no case {feature.kept} remains in `test` or `all`")
    _fail(problems)
