"""Client options, and their resolution into endpoints, credentials and TLS settings."""

from __future__ import annotations

import os
import ssl
import time
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import partial
from random import SystemRandom
from typing import TYPE_CHECKING, Any, Final, TypedDict, cast

from quorate.client.concurrency.redirection import Redirection, default_address
from quorate.client.shared.tls import ReloadingTlsContext, require_picklable
from quorate.common.addresses import show_address, split_addresses
from quorate.common.duration import Duration, to_seconds
from quorate.errors import Refused
from quorate.objects.debugging import LOCAL_SERVERS

if TYPE_CHECKING:
    from quorate.common.runtime.random_source import RandomSource

DEFAULT_PORT: Final = 2379
LOCAL_CLUSTER: Final = ("127.0.0.1:2379", "127.0.0.1:2380", "127.0.0.1:2381")
"""The etcd client addresses of the cluster that `quorate up` starts."""
ADDRESS_ENV_VAR: Final = "QUORATE_URL"
_ADDRESS_HINT: Final = (
    'expected "host:port", several with commas between them, or a URL like "https://user:password@host:port", '
    "in which special characters of the password are percent-encoded"
)


@dataclass(frozen=True, slots=True)
class _DefaultClock:
    """The system's clock, or that of the `quorate.Server` that runs at this endpoint in this process."""

    endpoint: str

    def __call__(self) -> float:
        return cast(float, LOCAL_SERVERS.get(self.endpoint, {}).get("wall_clock", time.time)())


@dataclass(frozen=True, slots=True)
class ClientSettings:
    """The resolved configuration of a client, built from its address, options and environment variables."""

    endpoints: tuple[str, ...]
    """Each has the form `host:port`."""
    tls: ssl.SSLContext | None = None
    user: str = ""
    password: str = field(default="", repr=False)
    timeout_s: float = 10.0
    name: str = ""
    random: RandomSource = field(default_factory=SystemRandom)
    wall_clock: Callable[[], float] = time.time
    redirection: Redirection | None = None
    """The redirection under which the default address was read. `None` if the address is explicit."""

    def for_current_test(self) -> ClientSettings:
        """Return these settings, with the server of the running test in place of a default address."""
        if self.redirection is None or self.redirection.resolve() is self.redirection:
            return self
        kept = {"timeout_s": self.timeout_s, "name": self.name, "random": self.random}
        if not isinstance(self.wall_clock, _DefaultClock):
            kept["wall_clock"] = self.wall_clock
        return replace(make_settings(None, {}), **cast(dict[str, Any], kept))

    def __reduce__(self) -> tuple[Any, ...]:
        # The copy gets its own randomness. Two copies of a seeded generator would give different jobs the same ID.
        require_picklable(self.tls)
        if self.redirection is not None and (reason := self.redirection.refusal()):
            raise Refused(reason)
        omitted = ("random", "redirection")
        values = {item.name: getattr(self, item.name) for item in fields(self) if item.name not in omitted}
        return partial(ClientSettings, **values), ()


class ClientOptions(TypedDict, total=False):
    """Keyword options of `Client` and `AsyncClient`."""

    ca: str | os.PathLike[str]
    """Path to a PEM file of the CAs that sign the servers' certificates. Defaults to the system's trust store."""
    cert: str | os.PathLike[str]
    """Path to a PEM file with the client certificate."""
    key: str | os.PathLike[str]
    """Path to a PEM file with the client's private key, unless `cert` contains it."""
    tls: ssl.SSLContext
    """A TLS context to use instead of `ca`, `cert` and `key`."""
    user: str
    """The name of an etcd user. Credentials in the URL take precedence."""
    password: str
    """The user's password."""
    timeout: Duration
    """Seconds that a request may take. Defaults to 10. Waiting for a lock or a job has a separate timeout."""
    name: str
    """Identifies this client in lists of lock holders and waiters. Defaults to the host name and process ID."""
    random: RandomSource
    """The source of all randomness, for reproducible simulations. It also generates the default `name`."""
    wall_clock: Callable[[], float]
    """Returns the Unix time in seconds, for delayed jobs, cron schedules and rate limiters.

    Defaults to `time.time`, or to the server's clock for a client of a `quorate.Server` in the same process.
    """


def make_settings(address: str | Sequence[str] | None, options: ClientOptions) -> ClientSettings:
    """Resolve a client's address and options into `ClientSettings`.

    Raises:
        ValueError: The address or the timeout is invalid.
        TypeError: An option is unknown.
        OSError: A certificate file cannot be read.
    """
    if unknown := options.keys() - ClientOptions.__annotations__.keys():
        raise TypeError(f"unknown arguments: {', '.join(sorted(unknown))}")
    tls = options.get("tls")
    user, password = options.get("user", ""), options.get("password", "")
    redirection = None
    if address is None:
        address, redirection = default_address(ADDRESS_ENV_VAR, ",".join(LOCAL_CLUSTER))
        if not options.keys() & {"tls", "ca", "cert", "key"}:
            options = {**options, **_tls_files_from_environment()}
    items = [address] if isinstance(address, str) else address
    parts = [part for item in items for part in split_addresses(item)]
    if not parts:
        raise ValueError(f"address {address!r}: {_ADDRESS_HINT}")
    use_tls = bool(options.keys() & {"tls", "ca", "cert"})
    endpoints = []
    for part in parts:
        scheme, separator, rest = part.rpartition("://")
        credentials, _, server = rest.rstrip("/").rpartition("@")
        endpoint = _with_port(server)
        if endpoint is None or (separator and scheme not in ("http", "https")) or "," in part:
            raise ValueError(f"address {show_address(part)!r}: {_ADDRESS_HINT}")
        use_tls |= scheme == "https"
        if credentials:
            from urllib.parse import unquote

            user, _, password = (unquote(text) for text in credentials.partition(":"))
        endpoints.append(endpoint)
    if use_tls and tls is None:
        tls = tls_context(options)
    random = options.get("random") or SystemRandom()
    name = options.get("name", "")
    if "random" in options and not name:
        name = f"client-{random.randrange(0, 1 << 32):08x}"
    wall_clock = options.get("wall_clock", _DefaultClock(endpoints[0]))
    timeout_s = validate_timeout(to_seconds(options.get("timeout", 10.0)))
    return ClientSettings(tuple(endpoints), tls, user, password, timeout_s, name, random, wall_clock, redirection)


def _tls_files_from_environment() -> ClientOptions:
    """Return the TLS files that are named by the same environment variables as the command line uses."""
    files: ClientOptions = {}
    if ca := os.environ.get("QUORATE_CA"):
        files["ca"] = ca
    if cert := os.environ.get("QUORATE_CERT"):
        files["cert"] = cert
    if key := os.environ.get("QUORATE_KEY"):
        files["key"] = key
    return files


def validate_timeout(timeout: float) -> float:
    """Return `timeout`, or raise `ValueError` now instead of letting the first call fail with a less helpful error."""
    if not isinstance(timeout, int | float) or not 0 <= timeout < 1e9:
        raise ValueError(f"timeout={timeout!r}: expected a number of seconds, or a timedelta")
    return timeout


def _with_port(endpoint: str) -> str | None:
    """Return `host:port`, adding the default port if necessary, or `None` for an invalid address."""
    host, colon, port = endpoint.rpartition(":")
    if not colon or endpoint.endswith("]"):
        host, port = endpoint, str(DEFAULT_PORT)
    if not host or not port.isdecimal() or not 0 < int(port) < 65536 or "/" in host:
        return None
    return f"{host}:{port}" if show_address(endpoint) == endpoint else None


def tls_context(options: ClientOptions) -> ssl.SSLContext:
    """Return a client context that follows changes to the `ca`, `cert` and `key` files.

    Raises:
        OSError: A file cannot be read.
        ssl.SSLError: A file is not valid PEM, or the key does not match the certificate.
    """
    return ReloadingTlsContext(options.get("ca"), options.get("cert"), options.get("key"))


def subclass_attributes(client: object, own_names: Container[str]) -> dict[str, Any]:
    """Return the attributes that a subclass or the application has added to a client, for its pickle."""
    state: Any = object.__getstate__(client)
    attributes = {**state[0], **state[1]} if isinstance(state, tuple) else state  # a tuple includes `__slots__`
    return {name: value for name, value in attributes.items() if name not in own_names}


def restore_attributes(client: object, attributes: Mapping[str, Any]) -> None:
    """Set the result of `subclass_attributes` on an unpickled client."""
    for name, value in attributes.items():
        object.__setattr__(client, name, value)
