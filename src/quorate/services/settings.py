"""Functions that declare the fields of a configuration section, and the limits that all frontends share."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

DEFAULT_REQUEST_BYTES: Final = 1 << 20
REDACTED: Final = "(hidden)"
"""Replaces the value of a secret setting in messages and in the node's status."""
HOST_NAME_PATTERN: Final = r"[A-Za-z0-9_][A-Za-z0-9._-]{0,253}"
HOST_NAMES_RULE: Final = "a list of host names, without schemes, ports or wildcards"


def int_setting(default: int, low: int, high: int) -> Any:
    """Declare an integer setting with a valid range from `low` to `high`, inclusive."""
    return field(default=default, metadata={"low": low, "high": high})


def memory_setting(low: int, high: int = 1 << 40) -> Any:
    """Declare a size in bytes that is None by default, in which case the node chooses it."""
    return field(default=None, metadata={"low": low, "high": high, "default": "see description"})


def path_setting(description: str, *, required: str = "") -> Any:
    """Declare a setting that holds the path of a `description`.

    If `required` is given, the service cannot run without the setting, and the text tells the operator what to set.
    """
    return field(default=None, metadata={"path": description, "required": required})


def token_setting(description: str = "token", pattern: str = ".+") -> Any:
    """Declare the path of a private file with one token, which the service gets from `ServiceContext.read_token`."""
    return field(default=None, metadata={"path": f"file with one {description}", "token": (description, pattern)})


def int_table_setting() -> Any:
    """Declare an optional table from names to integers."""
    return field(default=None, metadata={"is_table": True})


def name_setting(max_length: int) -> Any:
    """Declare an optional name, which consists of the characters that are safe in host names and labels."""
    expected = f"up to {max_length} letters, digits, '.', '_' or '-'"
    return field(default="", metadata={"pattern": f"[A-Za-z0-9._-]{{0,{max_length}}}", "expected": expected})


def host_names_setting() -> Any:
    """Declare the `allowed_hosts` of an HTTP listener."""
    return field(default=(), metadata={"pattern": HOST_NAME_PATTERN, "expected": HOST_NAMES_RULE})


def secret_setting() -> Any:
    """Declare a string setting that is empty by default, and whose value the node's status does not show."""
    return field(default="", repr=False, metadata={"is_secret": True})


def internal(default: int) -> Any:
    """Declare a field that only tests and the simulator change. It is not a key of the configuration file."""
    return field(default=default, metadata={"is_key": False})


@dataclass(frozen=True, slots=True)
class ClientLimits:
    """The keys of the `[limits]` section that frontends enforce."""

    max_request_bytes: int | None = memory_setting(1 << 10, 64 << 20)
    """The maximum size of a client request to any service, in bytes. Larger requests are rejected. If unset, each
    service has the limit that its clients expect: 1.5 MiB for etcd (`--max-request-bytes`), and 1 MiB for the others.
    """
    max_connections: int = int_setting(10_000, 1, 1_000_000)
    """The maximum number of client connections to each service on this node. It is lowered, with a warning, if the
    process's open file limit is too small.
    """
    max_requests_in_flight: int = int_setting(1_000, 1, 1_000_000)
    """The maximum number of unanswered requests on one ZooKeeper connection. At the limit, the node stops reading from
    the connection until responses have been sent.
    """
    max_output_buffer_bytes: int = int_setting(4 << 20, 64 << 10, 1 << 30)
    """The maximum number of bytes of additional responses that may queue up for a client that has stopped reading.
    Beyond it, the node closes the connection. It must be at least `max_request_bytes`.
    """

    def request_limit_bytes(self, default_bytes: int = DEFAULT_REQUEST_BYTES) -> int:
        """Return `max_request_bytes`, or the service's default if it is unset."""
        return self.max_request_bytes or default_bytes
