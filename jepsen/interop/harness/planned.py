"""Repeats the cases in which a client outlives a killed node, with SIGTERM instead of SIGKILL.

A planned stop must never be worse than a crash, so the repeated case has to pass the same checks. `site.py` tells
`control.py` which signal the command `kill` sends.
"""

from fnmatch import fnmatchcase

from .catalog import PLANNED, Case

# One case for each SDK and protocol. The device SDKs have their own cases, `fault.*.planned_restart`.
CASES = (
    "cluster.events.*.failover",
    "cluster.kafka.python.failover",
    "cluster.node.amqp.failover",
    "cluster.service.amqp.*.failover*",
    "cluster.topics.gmqtt",
    "cluster.topics.hivemq.*",
    "cluster.topics.mosquitto",
    "cluster.topics.mqttjs",
    "cluster.topics.paho.failover",
    "cluster.topics.paho_java",
    "dotnet.cluster.*.failover",
    "dotnet.cluster.signalr.default_mode",
    "fault.go.*",
    "fault.java.*.node_killed",
)


def repeated(cases: list[Case]) -> list[Case]:
    """The cases of `CASES` among these, with the names of their repetitions."""
    return [
        case._replace(name=case.name + PLANNED)
        for case in cases
        if any(fnmatchcase(case.name, pattern) for pattern in CASES)
    ]
