"""Finds loopback ports for the servers that cases start."""

import contextlib
import random
import socket


def free_ports(count: int) -> list[int]:
    """Ports below the range of outgoing connections, so that they are still free when a server restarts."""
    ports: list[int] = []
    for port in random.sample(range(26_000, 32_000), 100):
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            ports.append(port)
        if len(ports) == count:
            return ports
    raise AssertionError("no free port")
