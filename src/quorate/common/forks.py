"""Keeps a forked child from holding or deleting the files and sockets of a node that runs in its parent.

Close-on-exec does not help if the child runs no new program, as with `multiprocessing` or a preforking web server.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Protocol

from quorate.common.platforms import IS_POSIX

FORKED_MESSAGE: Final = (
    "this process was forked after the node had started, and the node runs only in the parent process: "
    "use it there, or create and start the node after the fork"
)


class _Resource(Protocol):
    """An open file or socket."""

    def fileno(self) -> int:
        """Return the descriptor, or -1 once it is closed."""


class _ParentResources:
    """The files and sockets that a child releases. It has no lock, which another thread could hold during a fork."""

    def __init__(self) -> None:
        self._by_descriptor: dict[int, _Resource] = {}
        """A closed resource remains until its descriptor is reused."""
        if IS_POSIX:
            os.register_at_fork(after_in_child=self._release)

    def add(self, resource: _Resource) -> None:
        """Make every child that is forked from now on release its copy of a file or socket."""
        self._by_descriptor[resource.fileno()] = resource

    def _release(self) -> None:
        resources, self._by_descriptor = self._by_descriptor, {}
        if descriptors := [fd for fd, resource in resources.items() if resource.fileno() == fd >= 0]:
            # The numbers must stay in use, because the inherited objects may still write to them or close them.
            null_fd = os.open(os.devnull, os.O_RDONLY)
            for fd in descriptors:
                os.dup2(null_fd, fd, inheritable=False)
            os.close(null_fd)


release_in_child: Final = _ParentResources().add


def release_connection_in_child(transport: asyncio.BaseTransport) -> None:
    """Make forked children release a connection. Otherwise the other endpoint would not see it close."""
    if (sock := transport.get_extra_info("socket")) is not None:
        release_in_child(sock)


@contextmanager
def temporary_directory() -> Iterator[Path]:
    """Provide a temporary directory. Unlike a `tempfile.TemporaryDirectory`, it survives the exit of a forked child."""
    path, pid = Path(tempfile.mkdtemp(prefix="quorate-")), os.getpid()
    try:
        yield path
    finally:
        if os.getpid() == pid:
            shutil.rmtree(path)
