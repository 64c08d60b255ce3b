"""What devices have sent, as the hub has stored it: `fleetline device monitor --json`, kept in memory.

One reader per hub, started by `hub.py`. Cases ask through `control.py` for the records of a device.
The reader is started again from the earliest offset when it ends (a node was killed under it), and
records are known by partition and offset, so none counts twice.

A line has `partition`, `offset`, `device`, `body` (or `bodyBase64`), `properties` and `system`; the latter by
the names that the tool shows (routed names; `$.on` for the output of a module). What the hub itself says about
devices (registered, connected, twin changed) tells where a device is, and is no record.
"""

import collections
import json
import subprocess
import threading
import time
from typing import Any

# Application properties that every record of the hub itself has.
OF_EVENTS = ("opType", "operationTimestamp", "iothub-message-schema")

Record = dict[str, Any]
# A device, and who has made its records: `None` for itself, or a function's `iothub-message-source`.
Maker = tuple[str, str | None]


class Reader:
    """Follows the stream of a hub until closed."""

    def __init__(self, binary: str, context: str, log: str) -> None:
        self._command = [
            binary,
            "device",
            "monitor",
            "--context",
            context,
            "--from",
            "earliest",
            "--events",
            "--json",
        ]
        self._log = log
        # By partition and offset. Who waits, waits for one maker: others' records wake nobody.
        self._records: dict[Maker, dict[tuple[int, int], Record]] = collections.defaultdict(dict)
        self._lock = threading.Lock()
        self._changed: dict[Maker, threading.Condition] = collections.defaultdict(
            lambda: threading.Condition(self._lock)
        )
        # Where each device is, once the stream has said anything about it.
        self.partitions: dict[str, int] = {}
        self._closed = False
        self._process: subprocess.Popen[bytes] | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def of_device(self, device: str, count: int, timeout_s: float) -> list[Record]:
        """The records of `device` in the order of their offsets, as soon as there are `count` of them.

        Gives what there is after `timeout_s`: the caller compares, and says what is missing.
        """
        return self._wait((device, None), count, timeout_s)

    def of_source(self, device: str, source: str, count: int, timeout_s: float) -> list[Record]:
        """The same of records that functions have made (`functionOutput`), or of twin changes."""
        return self._wait((device, source), count, timeout_s)

    def _wait(self, maker: Maker, count: int, timeout_s: float) -> list[Record]:
        with self._lock:
            self._changed[maker].wait_for(lambda: len(self._records[maker]) >= count, timeout_s)
            return [record for _, record in sorted(self._records[maker].items())]

    def close(self) -> None:
        self._closed = True
        if self._process is not None:
            self._process.kill()
        self._thread.join()

    def _run(self) -> None:
        with open(self._log, "ab") as log:
            while not self._closed:
                self._process = subprocess.Popen(
                    self._command, stdout=subprocess.PIPE, stderr=log, stdin=subprocess.DEVNULL
                )
                if self._closed:
                    # It was closed before there was this one.
                    self._process.kill()
                assert self._process.stdout
                for line in self._process.stdout:
                    self._add(json.loads(line))
                self._process.wait()
                if not self._closed:
                    time.sleep(0.3)

    def _add(self, record: Record) -> None:
        record.setdefault("body", record.get("bodyBase64"))
        self.partitions[record["device"]] = record["partition"]
        source = record["system"].get("iothub-message-source")
        if _is_event(record):
            if source is None or not source.startswith(("function", "twinChange")):
                return
        else:
            source = None
        maker = (record["device"], source)
        with self._lock:
            self._records[maker][(record["partition"], record["offset"])] = record
            self._changed[maker].notify_all()


def _is_event(record: Record) -> bool:
    """Whether the hub itself says it: by its source, or by what all its events have."""
    source = record["system"].get("iothub-message-source")
    if source is not None:
        return bool(source != "Telemetry")
    return all(name in record["properties"] for name in OF_EVENTS)
