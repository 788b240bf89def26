"""The interface through which the conformance tests use a service without knowing its protocol."""

from __future__ import annotations

import socket
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster

USERS = ("ann", "bob", "eve")
"""The names that `Driver.grant` accepts."""


class Refused(Exception):
    """The service responded with an error. A closed connection raises `OSError` instead."""


@dataclass(frozen=True, slots=True)
class Credential:
    user: str
    secret: str


class Client(ABC):
    """One connection to a service. Keys consist of letters, digits and dashes, and values are ASCII."""

    def __init__(self, connection: socket.socket, credential: Credential | None) -> None:
        self.socket = connection
        self.credential = credential

    @abstractmethod
    def write(self, key: str, value: bytes) -> None:
        """Create or replace an entry."""

    def create_many(self, keys: Sequence[str], value: bytes) -> None:
        """Create entries that do not exist yet, as fast as the protocol allows."""
        for key in keys:
            self.write(key, value)

    @abstractmethod
    def read(self, key: str) -> bytes | None:
        """Return the value of an entry, or None if it does not exist."""

    @abstractmethod
    def delete(self, key: str) -> None:
        """Delete an entry."""

    @abstractmethod
    def send_failing_request(self) -> None:
        """Send a request that raises `Refused` even for the root user."""

    @abstractmethod
    def send_large_request(self) -> None:
        """Send a write whose keys are as long as possible. It raises `Refused` for an anonymous client."""

    @abstractmethod
    def hold(self) -> None:
        """Keep the connection as busy as an anonymous client can. This returns once the node has seen a request."""

    @abstractmethod
    def watch(self, key: str) -> None:
        """Open a stream or a blocking request for an existing entry. Only `wait_for_change` may follow."""

    @abstractmethod
    def wait_for_change(self) -> None:
        """Return when the watched entry has changed. Raises `Refused` or `OSError` if the service ends the watch."""


class Driver(ABC):
    """Configures one service of a single node so that it requires credentials, and creates clients for it."""

    service: ClassVar[str]
    client_type: ClassVar[type[Client]]
    root: ClassVar[Credential]
    """A credential with all permissions."""

    def __init__(self, cluster: Cluster) -> None:
        """Prepare the service of a running node."""
        self.cluster = cluster
        self.node = cluster.nodes[0]
        self._sockets: list[socket.socket] = []

    @classmethod
    @abstractmethod
    def configure(cls, directory: Path) -> dict[str, Any]:
        """Return the service's configuration section, and write the files that it names to `directory`."""

    @abstractmethod
    def grant(self, user: str) -> Credential:
        """Return a credential with which one of `USERS` may read and write all entries."""

    @abstractmethod
    def revoke(self, credential: Credential) -> None:
        """Revoke a credential. This may take effect after the method has returned."""

    def free_deleted_entries(self) -> None:  # noqa: B027 - most services free them at once
        """Do what the service's `free_space_advice` requires after the deletions."""

    def dial(self, source: str = "127.0.0.1") -> socket.socket:
        """Open a TCP connection from a loopback address, and send nothing."""
        connection = socket.create_connection(self.node.config.listen[self.service], READY_TIMEOUT_S, (source, 0))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._sockets.append(connection)
        return connection

    def connect(self, credential: Credential | None, source: str = "127.0.0.1") -> Client:
        """Return a client with its own connection. Without a credential, it is anonymous."""
        return self.client_type(self.dial(source), credential)

    def close_clients(self) -> None:
        while self._sockets:
            self._sockets.pop().close()


StartDriver = Callable[[Mapping[str, Any]], Driver]
"""Starts a node with additional configuration sections, and returns the driver of its service."""
