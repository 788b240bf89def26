"""Where the cluster is, and as whom to speak to it."""

from __future__ import annotations

import os
import ssl
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import SystemRandom
from typing import TYPE_CHECKING, Final, TypedDict

from quorate.client.shared.tls import ReloadingContext

if TYPE_CHECKING:
    from quorate.runtime.random_source import RandomSource

DEFAULT_PORT: Final = 2379
LOCAL_CLUSTER: Final = ("127.0.0.1:2379", "127.0.0.1:2380", "127.0.0.1:2381")
"""Where `quorate up` listens for etcd's clients."""
ENVIRONMENT: Final = "QUORATE_URL"
_HELP: Final = 'expected "host:port", several with commas between them, or a URL like "https://user:password@host:port"'


@dataclass(frozen=True, slots=True)
class Settings:
    """What `Client(...)` was told, in full."""

    endpoints: tuple[str, ...]
    """ "host:port" each."""
    tls: ssl.SSLContext | None = None
    user: str = ""
    password: str = ""
    timeout_s: float = 10.0
    name: str = ""
    random: RandomSource = field(default_factory=SystemRandom)
    wall_clock: Callable[[], float] = time.time


class ClientOptions(TypedDict, total=False):
    """Further arguments of `Client` and `AsyncClient`."""

    ca: str | os.PathLike[str]
    """PEM file of the authorities that sign servers' certificates; without it, those of this machine."""
    cert: str | os.PathLike[str]
    """PEM file of the client's own certificate."""
    key: str | os.PathLike[str]
    """PEM file of its key, unless that is in `cert`."""
    tls: ssl.SSLContext
    """In place of the three files."""
    user: str
    password: str
    timeout: float
    """Seconds that a call may take, 10 by default.  Locks and queues have time limits of their own."""
    name: str
    """What others see who ask who holds a lock.  By default this machine's name and the process's id."""
    random: RandomSource
    """For simulated runs, which must repeat: all chance comes from it, the default of `name` too."""
    wall_clock: Callable[[], float]
    """Seconds since 1970, for the few recipes that need a time of day (delayed jobs, rate limits); `time.time`."""


def make_settings(address: str | Sequence[str] | None, options: ClientOptions) -> Settings:
    """Raises ValueError, TypeError, and OSError where a certificate cannot be read."""
    if unknown := options.keys() - ClientOptions.__annotations__.keys():
        raise TypeError(f"unknown arguments: {', '.join(sorted(unknown))}")
    tls = options.get("tls")
    user, password = options.get("user", ""), options.get("password", "")
    if address is None:
        address = os.environ.get(ENVIRONMENT) or LOCAL_CLUSTER
        if not options.keys() & {"tls", "ca", "cert", "key"}:
            options = {**options, **_files_of_environment()}
    parts = [part for item in ([address] if isinstance(address, str) else address) for part in item.split(",")]
    secure = bool(options.keys() & {"tls", "ca", "cert"})
    endpoints = []
    for part in parts:
        scheme, separator, rest = part.strip().rpartition("://")
        if separator and scheme not in ("http", "https"):
            raise ValueError(f"address {part!r}: {_HELP}")
        secure |= scheme == "https"
        credentials, _, endpoint = rest.rstrip("/").rpartition("@")
        if credentials:
            from urllib.parse import unquote

            user, _, password = (unquote(text) for text in credentials.partition(":"))
        endpoints.append(_with_port(endpoint))
    if secure and tls is None:
        tls = tls_context(options)
    random = options.get("random") or SystemRandom()
    name = options.get("name", "")
    if "random" in options and not name:
        name = f"client-{random.randrange(0, 1 << 32):08x}"
    wall_clock = options.get("wall_clock", time.time)
    return Settings(
        tuple(endpoints), tls, user, password, seconds_of(options.get("timeout", 10.0)), name, random, wall_clock
    )


def _files_of_environment() -> ClientOptions:
    """The certificates that the command line uses, too."""
    files: ClientOptions = {}
    if ca := os.environ.get("QUORATE_CA"):
        files["ca"] = ca
    if cert := os.environ.get("QUORATE_CERT"):
        files["cert"] = cert
    if key := os.environ.get("QUORATE_KEY"):
        files["key"] = key
    return files


def seconds_of(timeout: float) -> float:
    """Raises ValueError, before the first call does with less to say."""
    if not isinstance(timeout, int | float) or not 0 <= timeout < 1e9:
        raise ValueError(f"timeout={timeout!r}: expected a number of seconds")
    return timeout


def _with_port(endpoint: str) -> str:
    """Raises ValueError."""
    host, colon, port = endpoint.rpartition(":")
    if not colon or endpoint.endswith("]"):
        host, port = endpoint, str(DEFAULT_PORT)
    if not host or not port.isdecimal() or not 0 < int(port) < 65536 or "/" in host:
        raise ValueError(f"address {endpoint!r}: {_HELP}")
    return f"{host}:{port}"


def tls_context(options: ClientOptions) -> ssl.SSLContext:
    """Return a client context that follows changes to the `ca`, `cert` and `key` files.

    Raises:
        OSError: A file cannot be read.
        ssl.SSLError: A file is not valid PEM, or the key does not match the certificate.
    """
    return ReloadingContext(options.get("ca"), options.get("cert"), options.get("key"))
