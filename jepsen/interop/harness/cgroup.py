"""Limits the memory of a node with a control group of the kernel, in version 1 or 2.

The group is a child of the runner's own group, so the runner's limits still apply. That needs write access, and in
version 2 a group that passes its memory controller on.
"""

import contextlib
import os
from pathlib import Path

MOUNT = Path("/sys/fs/cgroup")


def _own_group() -> tuple[Path, str]:
    """The runner's group, and the name of the file that sets a limit."""
    memberships = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text(encoding="utf-8").splitlines()]
    for _, controllers, group in memberships:
        if "memory" in controllers.split(","):
            return MOUNT / "memory" / group.lstrip("/"), "memory.limit_in_bytes"
    return MOUNT / memberships[-1][2].lstrip("/"), "memory.max"


class MemoryGroup:
    """A group whose processes the kernel kills at the limit. Raises `OSError` if the machine doesn't allow it."""

    def __init__(self, name: str, limit_bytes: int) -> None:
        parent, limit_file = _own_group()
        if not (parent / "cgroup.procs").exists():
            raise FileNotFoundError(f"{parent} is not a control group")
        self._path = parent / f"fleetline-interop-{os.getpid()}-{name}"
        self._path.mkdir()
        try:
            (self._path / limit_file).write_text(str(limit_bytes), encoding="ascii")
            # Swapping would hide a node that needs more.
            for file in (self._path / "memory.swappiness", self._path / "memory.swap.max"):
                if file.exists():
                    file.write_text("0", encoding="ascii")
        except OSError:
            self.remove()
            raise

    def command(self, arguments: list[str]) -> list[str]:
        """A command that joins the group before its program starts, and keeps its process ID."""
        return ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(self._path / "cgroup.procs"), *arguments]

    def remove(self) -> None:
        """Deletes the group, whose processes must have ended."""
        with contextlib.suppress(OSError):
            self._path.rmdir()
