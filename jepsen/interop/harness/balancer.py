"""HAProxy in front of three nodes, and the device cases that run again behind it.

`hub.py` starts it for the kind `balanced`, on the ports that the SDKs insist on. MQTT and AMQP pass through, and each
connection goes to the next node. On port 443 it terminates TLS, so that each request goes to the next node, also on a
connection that stays open. Its log names the node of each connection and request.

It has no health checks: no node fails here, and a slow node must not lose its turn.
"""

import os
import subprocess
from fnmatch import fnmatchcase
from pathlib import Path

from .catalog import BALANCED, HERE, HOME, Case

# Where `setup.sh` unpacks Debian's package.
PACKAGE = Path(HOME, "haproxy")
PROGRAM = PACKAGE / "usr/sbin/haproxy"
FILES = ("python/device.py", "node/device.js", "node/device_amqp.js", "node/http.js")
# A client certificate doesn't get past a load balancer that terminates TLS.
LEFT_OUT = ("*ws.x509", "*.http.x509")

Address = tuple[str, int]

# The timeouts only end hangs. One thread keeps the order of the turns exact.
COMMON = """\
global
    nbthread 1
    maxconn 200
    log stdout format raw local0

defaults
    log global
    balance roundrobin
    timeout connect 2m
    timeout client 20m
    timeout server 20m
"""


def repeated(cases: list[Case]) -> list[Case]:
    """The device cases among these, with the names and the kind that they have behind the load balancer."""
    files = {os.path.join(HERE, file) for file in FILES}
    return [
        Case(BALANCED + case.name, "balanced", case.file)
        for case in cases
        if case.file in files and not any(fnmatchcase(case.name, pattern) for pattern in LEFT_OUT)
    ]


def configuration(ports: dict[str, tuple[Address, list[Address]]], certs: Path) -> str:
    """HAProxy's configuration. `ports` has its own address and those of the nodes, by protocol.

    `certs` is that directory of a node. The load balancer shows the node's certificate, which the SDKs trust.
    """
    lines = [COMMON]
    for protocol, ((host, port), nodes) in ports.items():
        options, bind, server = ["mode tcp", "option tcplog"], "", ""
        if protocol == "https":
            options = ["mode http", "option httplog", "option http-server-close"]
            bind = f" ssl crt '{certs}/node.pem' alpn http/1.1"
            server = f" ssl verify required ca-file '{certs}/authority.pem' sni str(localhost)"
        servers = [f"server n{number} {node[0]}:{node[1]}{server}" for number, node in enumerate(nodes, 1)]
        lines += [f"listen {protocol}", *(f"    {line}" for line in [f"bind {host}:{port}{bind}", *options, *servers])]
    return "\n".join(lines) + "\n"


class Balancer:
    """A running HAProxy. Its configuration and its log are in `folder`."""

    def __init__(self, text: str, folder: Path) -> None:
        path, self._log = folder / "haproxy.cfg", folder / "haproxy.log"
        path.write_text(text, encoding="utf-8")
        libraries = os.pathsep.join(str(found) for found in PACKAGE.glob("**/lib/*-linux-*"))
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                [PROGRAM, "-db", "-f", path],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={"LD_LIBRARY_PATH": libraries},
            )

    def failure(self) -> str | None:
        """Says that it has ended, if it has."""
        code = self._process.poll()
        return None if code is None else f"HAProxy ended ({code}), see {self._log}"

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
