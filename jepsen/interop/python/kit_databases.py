"""Starts PostgreSQL, InfluxDB or VictoriaMetrics for one case, on loopback and with its data in a temporary folder."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import tempfile
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from kit import WAIT_S, skip, until
from kit_ports import free_ports

PACKAGES = Path(__file__).resolve().parents[3] / "target/interop"
PASSWORD = "a p@ssword"
INFLUXDB_CONFIGURATION = """reporting-enabled = false
reporting-disabled = true
bind-address = "127.0.0.1:{backup_port}"
[meta]
dir = "{folder}/meta"
[data]
dir = "{folder}/data"
wal-dir = "{folder}/wal"
[monitor]
store-enabled = false
[http]
bind-address = "127.0.0.1:{port}"
"""


def postgres_programs() -> Path:
    """The folder with `initdb`, `postgres` and `psql`. Debian keeps it out of PATH."""
    found = max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None) or shutil.which("initdb")
    if not found:
        skip("needs PostgreSQL")
    return Path(str(found)).resolve().parent


class Postgres:
    """A server with TLS and passwords. The role `hub` may only log in, until a case grants it more."""

    def __init__(self, programs: Path, folder: Path) -> None:
        self.programs, self.folder = programs, folder
        self.port = free_ports(1)[0]
        self.process: subprocess.Popen[Any] | None = None
        # Nothing else from the environment, because variables such as PGHOST name other servers.
        self.options: dict[str, Any] = {"cwd": folder, "env": {"PATH": os.environ["PATH"], "PGPASSWORD": PASSWORD}}
        (folder / "password").write_text(PASSWORD, encoding="utf-8")
        if os.geteuid() == 0:
            # PostgreSQL refuses to run as root.
            self.options |= {"user": "nobody", "extra_groups": []}
            for path in (folder, folder / "password"):
                shutil.chown(path, "nobody")
        key = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
        self._run(*key, "-subj", "/CN=database CA", "-keyout", "ca.key", "-out", "ca.pem")
        leaf = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
        signer = ["-CA", "ca.pem", "-CAkey", "ca.key"]
        self._run(*key, "-subj", "/CN=database", *leaf, *signer, "-keyout", "server.key", "-out", "server.pem")
        login = ["--username=postgres", "--pwfile=password", "--auth=scram-sha-256"]
        self._run(str(programs / "initdb"), *login, "--encoding=UTF8", "--no-locale", "--no-sync", "data")

    def _run(self, *command: str) -> str:
        done = subprocess.run(command, capture_output=True, encoding="utf-8", timeout=WAIT_S, **self.options)
        assert done.returncode == 0, f"{command[0]}: {done.stderr}"
        return done.stdout

    def start(self) -> None:
        """Starts the server, and waits until it accepts connections."""
        settings = {
            "listen_addresses": "127.0.0.1",
            "port": self.port,
            "unix_socket_directories": "",
            "shared_buffers": "16MB",
            # The processes are killed, but never the machine.
            "fsync": "off",
            "ssl": "on",
            "ssl_cert_file": self.folder / "server.pem",
            "ssl_key_file": self.folder / "server.key",
        }
        arguments = [f"--{name}={value}" for name, value in settings.items()]
        process = subprocess.Popen([self.programs / "postgres", "-D", "data", *arguments], **self.options)
        self.process = process
        probe = [self.programs / "pg_isready", "--quiet", "--host=127.0.0.1", f"--port={self.port}", "-U", "postgres"]

        def is_ready() -> bool:
            assert process.poll() is None, "PostgreSQL has ended"
            return subprocess.run(probe, **self.options).returncode == 0

        until("PostgreSQL accepts connections", is_ready)

    def crash(self) -> None:
        """Stops the server without a checkpoint, so that its next start is a crash recovery."""
        if self.process:
            self.process.send_signal(signal.SIGQUIT)
            self.process.wait()
            self.process = None

    def execute(self, statements: str) -> str:
        """Runs SQL as the superuser with `psql`, and returns what it prints."""
        address = f"host=127.0.0.1 port={self.port} user=postgres sslmode=disable client_encoding=UTF8"
        return self._run(str(self.programs / "psql"), "-XAtq", "-c", statements, address)

    def rows(self, query: str) -> list[dict[str, Any]]:
        """The rows of a query."""
        return json.loads(self.execute(f"SELECT coalesce(json_agg(found), '[]') FROM ({query}) found"))

    def endpoint(self, table: str) -> dict[str, str]:
        """A routing endpoint for a table of this server."""
        return {
            "kind": "postgres",
            "url": f"postgres://hub@127.0.0.1:{self.port}/postgres?sslmode=verify-full",
            "password": PASSWORD,
            "authority": (self.folder / "ca.pem").read_text(encoding="ascii"),
            "table": table,
        }


@contextlib.contextmanager
def postgres() -> Iterator[Postgres]:
    """A running PostgreSQL server."""
    programs = postgres_programs()
    # Not below TMPDIR, which the user `nobody` may be unable to reach.
    with tempfile.TemporaryDirectory(prefix="fleetline-postgres-", dir="/tmp") as folder:
        server = Postgres(programs, Path(folder))
        try:
            server.start()
            server.execute(f"CREATE ROLE hub LOGIN PASSWORD '{PASSWORD}'; REVOKE CREATE ON SCHEMA public FROM PUBLIC")
            yield server
        finally:
            server.crash()


def unpacked_program(package: str, name: str) -> Path:
    """A program of a Debian package that `setup.sh` has unpacked."""
    folder = PACKAGES / package
    if not (folder / ".unpacked").exists():
        skip(f"needs {package}: {(folder / 'missing').read_text(encoding='utf-8').strip()}")
    return folder / "usr/bin" / name


def fetch(url: str, **form: str) -> bytes:
    """The body of the response to a POST request."""
    with urllib.request.urlopen(url, urllib.parse.urlencode(form).encode(), timeout=WAIT_S) as response:
        return response.read()


@contextlib.contextmanager
def http_server(command: list[str | Path], folder: str, health_url: str) -> Iterator[None]:
    """Runs a server, and waits until it answers."""
    # Variables of the environment would override the server's options.
    process = subprocess.Popen(command, cwd=folder, env={"HOME": folder})

    def is_ready() -> bool:
        assert process.poll() is None, f"{command[0]} has ended"
        with contextlib.suppress(OSError), urllib.request.urlopen(health_url, timeout=WAIT_S):
            return True
        return False

    try:
        until(f"{health_url} answers", is_ready)
        yield
    finally:
        process.kill()
        process.wait()


class InfluxDB:
    """A server of InfluxDB 1."""

    def __init__(self, port: int) -> None:
        self.url = f"http://127.0.0.1:{port}"

    def query(self, statement: str) -> list[dict[str, Any]]:
        """The rows of a statement on the database `plant`, with times in nanoseconds."""
        result = json.loads(fetch(f"{self.url}/query", db="plant", epoch="ns", q=statement))["results"][0]
        assert "error" not in result, result
        series = result.get("series", [])
        return [dict(zip(one["columns"], row, strict=True)) for one in series for row in one["values"]]


@contextlib.contextmanager
def influxdb() -> Iterator[InfluxDB]:
    """A running InfluxDB server without a database."""
    program = unpacked_program("influxdb", "influxd")
    port, backup_port = free_ports(2)
    server = InfluxDB(port)
    with tempfile.TemporaryDirectory(prefix="fleetline-influxdb-") as folder:
        path = Path(folder, "influxdb.conf")
        text = INFLUXDB_CONFIGURATION.format(folder=folder, port=port, backup_port=backup_port)
        path.write_text(text, encoding="utf-8")
        with http_server([program, "-config", path], folder, f"{server.url}/ping"):
            yield server


class VictoriaMetrics:
    """A single server of VictoriaMetrics."""

    def __init__(self, port: int) -> None:
        self.url = f"http://127.0.0.1:{port}"

    def series(self, selector: str) -> list[dict[str, Any]]:
        """The matching time series, each with `metric`, `values` and `timestamps`."""
        # Without a flush, new samples take seconds to appear.
        fetch(f"{self.url}/internal/force_flush")
        return [json.loads(line) for line in fetch(f"{self.url}/api/v1/export", **{"match[]": selector}).splitlines()]


@contextlib.contextmanager
def victoria_metrics() -> Iterator[VictoriaMetrics]:
    """A running VictoriaMetrics server."""
    program = unpacked_program("victoria-metrics", "victoria-metrics")
    [port] = free_ports(1)
    server = VictoriaMetrics(port)
    with tempfile.TemporaryDirectory(prefix="fleetline-victoria-metrics-") as folder:
        options = [f"-httpListenAddr=127.0.0.1:{port}", f"-storageDataPath={folder}", "-memory.allowedBytes=64MB"]
        with http_server([program, *options], folder, f"{server.url}/health"):
            yield server
