"""A backup and a restore of 1 GiB with MinIO and with Azurite, each through a bad link (`kit_bad_link.py`).

`INTEROP_BACKUP_MIB` sets another size.
"""

import base64
import contextlib
import hashlib
import json
import os
import subprocess
import threading
import urllib.parse
from collections.abc import Iterator

from kit import case, equal, main, runner, skip
from kit_bad_link import BadLink
from kit_raw import opened

SIZE = int(os.environ.get("INTEROP_BACKUP_MIB", "1024")) << 20
MESSAGE_BYTES = 128 << 10
DEVICES = 8
# The data needs two minutes. At the lowest rate, a single part of 8 MiB still fits between two breaks.
RATE = max(SIZE / 120, 1 << 20)
# Only a reader that waits for missing records takes this long.
READ_S_MAX = 1200

Digests = dict[str, list[bytes]]


def fill() -> Digests:
    """Sends telemetry that doesn't compress. Returns the hashes of each device's messages."""
    sent: Digests = {}
    for _ in range(DEVICES):
        identity = runner.device(prefix="backup")
        device = identity["deviceId"]
        connection = opened(identity, life_s=3600)
        for _ in range(SIZE // DEVICES // MESSAGE_BYTES):
            body = os.urandom(MESSAGE_BYTES)
            connection.publish(f"devices/{device}/messages/events/", body)
            sent.setdefault(device, []).append(hashlib.sha256(body).digest())
        connection.close()
    return sent


def read(count: int) -> Digests:
    """The hashes of the first `count` records of the hub."""
    info = runner.info()
    command = [info["binary"], "device", "monitor", "--context", info["contexts"][0], "--from", "earliest", "--json"]
    found: Digests = {}
    with subprocess.Popen(command, stdout=subprocess.PIPE) as monitor:
        assert monitor.stdout
        limit = threading.Timer(READ_S_MAX, monitor.kill)
        limit.start()
        try:
            for _, line in zip(range(count), monitor.stdout, strict=False):
                record = json.loads(line)
                body = base64.b64decode(record["bodyBase64"])
                found.setdefault(record["device"], []).append(hashlib.sha256(body).digest())
        finally:
            limit.cancel()
            monitor.kill()
    return found


@contextlib.contextmanager
def bad_link(what: str) -> Iterator[tuple[BadLink, dict[str, str]]]:
    """A link to the store, and the variables that send a command through it."""
    endpoint = urllib.parse.urlsplit(runner.info()["store"]["files"].rpartition("/")[0])
    assert endpoint.port
    with contextlib.closing(BadLink(endpoint.port, RATE, busy_after=SIZE // 3)) as link:
        url = f"http://127.0.0.1:{link.port}{endpoint.path}"
        yield link, {"AWS_ENDPOINT_URL": url, "AZURE_STORAGE_ENDPOINT": url}
    print(f"{what}: {link.passed_bytes >> 20} MiB, {link.broken_connections} breaks, {link.refused_requests} refusals")
    assert link.broken_connections and link.refused_requests, f"the {what} met no faults"


def back_up_and_restore() -> None:
    store = runner.info()["store"]
    if "missing" in store:
        skip(store["missing"])
    sent = fill()
    with bad_link("backup") as (_, variables):
        runner.fleetline(arguments=["backup", "create", store["backups"]], variables=variables)
    with bad_link("restore") as (link, variables):
        runner.lose_all(place=store["backups"], variables=variables)
    # A break loses only the bytes in the buffers.
    assert link.passed_bytes < SIZE * 1.1 + (8 << 20), "the restore started downloads over"
    found = read(sum(map(len, sent.values())))
    equal([device for device in sent if found.get(device) != sent[device]], [], "devices whose records differ")


for name in ("s3", "azure"):
    case(f"stored.{name}.bad_link", f"backup-{name}")(back_up_and_restore)

main()
