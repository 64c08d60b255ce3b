"""Runs a real Mosquitto for the cases that need another broker."""

import contextlib
import socket
import subprocess
import tempfile
from pathlib import Path

from kit import until


class Mosquitto:
    """Another broker, on loopback; what it knows is gone when it ends."""

    command = "/usr/sbin/mosquitto"
    settings = "listener {port} 127.0.0.1\nallow_anonymous true\nuser root\n"

    def __init__(self, more: str = "") -> None:
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port = free.getsockname()[1]
        self.folder = tempfile.TemporaryDirectory()
        self.config = Path(self.folder.name) / "settings.yaml"
        self.config.write_text(self.settings.format(port=self.port) + more, encoding="ascii")
        self.start()

    def start(self) -> None:
        """Starts it, and waits until it listens."""
        self.process = subprocess.Popen([self.command, "-c", str(self.config)])

        def listens() -> bool:
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.port)):
                return True
            return False

        until("the other broker listens", listens)

    def stop(self) -> None:
        """Ends it with SIGTERM, at which it saves its state if `persistence` is set."""
        self.process.terminate()
        self.process.wait()

    def end(self) -> None:
        """Ends it."""
        self.process.kill()
        self.process.wait()
