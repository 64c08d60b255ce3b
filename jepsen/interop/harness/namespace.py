"""A network of our own, so that ports 8883 and 443 are free and need no privilege of the machine's.

Entered by `site.py` for each hub, before it starts a thread or a process. Linux only. Where the kernel refuses
(no right to make a namespace), the cases run in the machine's network, as anywhere else, one hub after the other.
"""

import ctypes
import fcntl
import os
import socket
import struct

CLONE_NEWNET, CLONE_NEWUSER, CLONE_NEWNS = 0x40000000, 0x10000000, 0x20000
SIOCGIFFLAGS, SIOCSIFFLAGS, IFF_UP = 0x8913, 0x8914, 0x1
MS_REC, MS_PRIVATE = 0x4000, 0x40000


def enter():
    """Moves this process into a fresh network with nothing but loopback. Gives whether that worked."""
    libc = ctypes.CDLL(None, use_errno=True)
    # Who isn't root may make a network inside a user namespace of its own.
    user, group = os.geteuid(), os.getegid()
    flags = CLONE_NEWNET if user == 0 else CLONE_NEWNET | CLONE_NEWUSER
    if not hasattr(libc, "unshare") or libc.unshare(flags) != 0:
        return False
    if flags & CLONE_NEWUSER and not _set_up_user_namespace(user, group):
        return False
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        request = struct.pack("16sh14x", b"lo", 0)
        found = fcntl.ioctl(control, SIOCGIFFLAGS, request)
        up = struct.unpack("16sh14x", found)[1] | IFF_UP
        fcntl.ioctl(control, SIOCSIFFLAGS, struct.pack("16sh14x", b"lo", up))
    return True


def _set_up_user_namespace(user: int, group: int) -> bool:
    settings = {
        # The user keeps its ids. Without a mapping, a case couldn't create namespaces of its own.
        "self/setgroups": "deny",
        "self/uid_map": f"{user} {user} 1",
        "self/gid_map": f"{group} {group} 1",
        # Any program in this network may listen on port 443. The rights of a user namespace end when a program starts.
        "sys/net/ipv4/ip_unprivileged_port_start": "0",
    }
    try:
        for path, value in settings.items():
            with open(f"/proc/{path}", "w", encoding="ascii") as file:
                file.write(value)
    except OSError:
        return False
    return True


def mount_small_disk(folder: str, size_bytes: int) -> None:
    """Mounts a file system in memory, which only this thread and its later threads and processes see.

    Raises `OSError` if the kernel refuses.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    os.makedirs(folder)
    if (
        libc.unshare(CLONE_NEWNS)
        or libc.mount(None, b"/", None, MS_REC | MS_PRIVATE, None)
        or libc.mount(b"tmpfs", folder.encode(), b"tmpfs", 0, f"size={size_bytes},mode=700".encode())
    ):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def is_allowed() -> bool:
    """Whether `enter` works here. A process of its own tries it."""
    if pid := os.fork():
        return os.waitpid(pid, 0)[1] == 0
    code = 1
    try:
        code = 0 if enter() else 1
    finally:
        os._exit(code)


def shared_ports_problem() -> str | None:
    """Why the ports that SDKs insist on can't be used in this machine's own network, if they can't."""
    for port in (8883, 443, 5671):
        try:
            socket.create_server(("127.0.0.1", port)).close()
        except OSError as error:
            return f"network namespaces aren't allowed, and port {port} can't be opened: {os.strerror(error.errno or 0)}"
    return None
