"""Imitates the known differences of macOS on Linux, in every Python process that loads this file as `sitecustomize`.

Each use of `F_FULLFSYNC` is appended to the file `full-syncs` beside this one.
"""

from __future__ import annotations

import errno
import fcntl
import os
import resource
import socket
import sys
from typing import Any

F_FULLFSYNC = 51
TCP_KEEPALIVE = 4
"""The number of `TCP_KEEPIDLE` on Linux."""
MAX_OPEN_FILES = 10_240
LINUX_ONLY = (
    (os, "fdatasync posix_fallocate posix_fadvise pidfd_open sched_getaffinity eventfd memfd_create pipe2"),
    (fcntl, "F_SETSIG F_SETLEASE"),
    (socket, "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_QUICKACK TCP_CORK TCP_INFO"),
)

real_fcntl, real_killpg, real_setrlimit = fcntl.fcntl, os.killpg, resource.setrlimit
real_setsockopt = socket.socket.setsockopt


def control_file(fd: int, command: int, argument: int = 0) -> int:
    if command != F_FULLFSYNC:
        return real_fcntl(fd, command, argument)
    os.write(log_fd, os.readlink(b"/proc/self/fd/%d" % fd) + b"\n")
    os.fsync(fd)
    return 0


def killpg(group: int, signum: int) -> None:
    """Fail as macOS does if only zombies are left in the group."""
    try:
        real_killpg(group, signum)
    except ProcessLookupError:
        raise PermissionError(errno.EPERM, "Operation not permitted") from None


def setrlimit(kind: int, limits: tuple[int, int]) -> None:
    if kind == resource.RLIMIT_DATA or (kind == resource.RLIMIT_NOFILE and limits[0] > MAX_OPEN_FILES):
        raise ValueError("current limit exceeds maximum limit")
    real_setrlimit(kind, limits)


def setsockopt(self: socket.socket, level: int, option: int, *value: Any) -> None:
    """Keep a second socket from binding the address of a bound one."""
    if (level, option) != (socket.SOL_SOCKET, socket.SO_REUSEADDR) or not self.getsockname()[1]:
        real_setsockopt(self, level, option, *value)


def hide_linux_files(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(("/proc/", "/sys/")):
        raise FileNotFoundError(errno.ENOENT, "No such file or directory", arguments[0])


if __name__ == "sitecustomize":
    log_fd = os.open(os.path.join(os.path.dirname(__file__), "full-syncs"), os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    for module, names in LINUX_ONLY:
        for name in names.split():
            vars(module).pop(name, None)
    vars(fcntl).update(F_FULLFSYNC=F_FULLFSYNC, fcntl=control_file)
    vars(os).update(killpg=killpg, process_cpu_count=os.cpu_count)  # As in `os` without `sched_getaffinity`.
    vars(resource).update(setrlimit=setrlimit)
    vars(socket).update(TCP_KEEPALIVE=TCP_KEEPALIVE)
    type.__setattr__(socket.socket, "setsockopt", setsockopt)
    sys.addaudithook(hide_linux_files)
    real_setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
