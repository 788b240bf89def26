"""Connects client commands such as `get` and `lock` through one of the APIs, and maps errors to exit codes.

    @click.command()
    @cluster_options
    def size(cluster: ConnectionConfig) -> None:
        entry = run_with_store(cluster, lambda store: store.get("motd"))

Commands access etcd keys, ZooKeeper znodes and Consul keys through the `KeyValueClient` interface.
"""

from __future__ import annotations

import functools
import os
import signal
import socket
from collections.abc import AsyncIterator, Callable, Coroutine
from dataclasses import dataclass
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, NoReturn, Protocol

import click

from quorate.cli.common.credentials import certificate_options
from quorate.cli.common.discovery import DEFAULT_DATA_DIR, local_cluster_dir, local_endpoints
from quorate.cli.common.errors import CliError, CommandInterruptedError, OutcomeUnknownError, UnavailableError
from quorate.common.addresses import show_address
from quorate.common.platforms import IS_POSIX
from quorate.common.text import split_list

if TYPE_CHECKING:
    import ssl
    from contextlib import AbstractAsyncContextManager
    from pathlib import Path

    from quorate.client.recipes.wait_queue import Contender
    from quorate.client.shared.config import ClientOptions
    from quorate.client.shared.values import Change, Entry

    # Defined only for type checkers, because creating a Protocol class adds to the startup time of every command.
    class Lock(Protocol):
        """The interface that locks and elections share, as used by `quorate lock` and `quorate elect`."""

        @property
        def token(self) -> int: ...
        @property
        def remaining(self) -> float: ...
        def on_lost(self, callback: Callable[[], object]) -> None: ...
        async def acquire(self) -> int: ...
        async def release(self) -> None: ...
        async def holders(self) -> list[Contender]: ...

    class KeyValueClient(Protocol):
        """The key-value and locking interface that the commands need from a client.

        `AsyncClient`, `ZooKeeperKVClient` and `ConsulKVClient` implement it. Methods raise
        the exceptions in `quorate.errors`.
        """

        @property
        def server(self) -> str: ...
        async def get(self, key: str, *, revision: int = 0) -> Entry | None: ...
        async def put(self, key: str, value: bytes) -> int: ...
        async def create(self, key: str, value: bytes) -> int: ...
        async def replace(self, entry: Any, value: bytes) -> int: ...
        async def delete(self, key: str) -> bool: ...
        async def delete_prefix(self, prefix: str) -> int: ...
        def scan(self, prefix: str = "", *, keys_only: bool = False) -> AsyncIterator[Entry]: ...
        def watch(self, key: str, *, prefix: bool = False, revision: int = 0) -> AsyncIterator[Change]: ...
        def lock(self, name: str, *, ttl: float, timeout: float | None = None) -> Lock: ...
        def election(self, name: str, *, ttl: float, timeout: float | None = None) -> Lock: ...


URL_ENV_VAR: Final = "QUORATE_URL"
ZOOKEEPER_SCHEME: Final = "zookeeper://"
CONSUL_SCHEME: Final = "consul://"
CONSUL_TOKEN_ENV_VAR: Final = "CONSUL_HTTP_TOKEN"
CONNECT_TIMEOUT_S: Final = 2.0
EXIT_CODES_HELP: Final = """\b
Exit codes:
  0   success
  1   key not found, condition failed, or request rejected
  2   invalid arguments
  3   outcome unknown: the change may have been made
  69  cluster unavailable
"""

Command = Callable[..., None]


class ClusterUnreachableError(UnavailableError):
    """The command could not connect to any server."""


@dataclass(frozen=True, slots=True)
class ConnectionConfig:
    """The URL and client options with which CLI commands such as `get` and `lock` connect to a cluster."""

    url: str | None
    """`None` selects the default address of `quorate up` on this machine."""
    options: ClientOptions
    local_dir: Path | None = None
    """The directory of the local cluster from which `url` was read, if the user gave no address."""

    def open(self, *, recipes: bool) -> AbstractAsyncContextManager[KeyValueClient]:
        """Create a client, to be used as an async context manager.

        Its `lock` and `election` methods are available only if `recipes` is true.

        Raises:
            click.BadParameter: The URL or the client options are invalid.
        """
        try:
            if self.url is not None and self.url.startswith(ZOOKEEPER_SCHEME):
                from quorate.client.zookeeper.kv_adapter import ZooKeeperKVClient

                options = self.options
                credentials = f"{options['user']}:{options['password']}" if "user" in options else None
                return ZooKeeperKVClient(self.url, f"{socket.gethostname()}:{os.getpid()}", self._tls(), credentials)
            if self.url is not None and self.url.startswith(CONSUL_SCHEME):
                from quorate.client.consul.kv_adapter import ConsulKVClient

                if recipes:
                    raise ValueError("Quorate's locks and elections need the etcd or ZooKeeper API: use `consul lock`")
                if "user" in self.options:
                    raise ValueError(f"the Consul API has no users: set {CONSUL_TOKEN_ENV_VAR} instead of --user")
                return ConsulKVClient(self.url, self._tls(), os.environ.get(CONSUL_TOKEN_ENV_VAR, "").strip())
            # `AsyncKVClient` is `AsyncClient` without the recipes, and takes 25% less time to import.
            module, class_name = ("async_client", "AsyncClient") if recipes else ("kv.keys", "AsyncKVClient")
            client: AbstractAsyncContextManager[KeyValueClient] = getattr(
                import_module(f"quorate.client.{module}"), class_name
            )(self.url, **self.options)
            return client
        except (ValueError, OSError) as error:
            raise click.BadParameter(str(error), param_hint="--url") from error

    def _tls(self) -> ssl.SSLContext | None:
        from quorate.client.shared.config import tls_context

        return tls_context(self.options) if self.options.keys() & {"ca", "cert", "key"} else None

    def unreachable_error(self) -> ClusterUnreachableError:
        """Return the error to raise if no server can be reached, with advice that fits these options."""
        from quorate.common.security.ip_addresses import is_loopback

        if self.url is None:
            return ClusterUnreachableError(
                "no cluster is running on this machine. Start one with `quorate up`, or pass the address of your "
                f"cluster with --url HOST:PORT or {URL_ENV_VAR}."
            )
        address = self.url.rpartition("@")[2]
        uses_tls = self.options.keys() & {"ca", "cert"} or self.url.startswith("https:")
        hint = (
            "Also check that it uses TLS and accepts your certificate (--ca, --cert and --key)."
            if uses_tls
            else "If it uses TLS, pass its CA with --ca and your certificate with --cert and --key."
        )
        if self.local_dir == DEFAULT_DATA_DIR and not uses_tls:
            return ClusterUnreachableError(
                f"cannot connect to the cluster in ./{self.local_dir} ({address}). Start it with `quorate up`, or pass "
                f"the address of another cluster with --url HOST:PORT or {URL_ENV_VAR}."
            )
        hosts = (each.rpartition("//")[2].rsplit(":", 1)[0].strip("[]") for each in split_list(address))
        if all(map(is_loopback, hosts)):
            hint += " To start a cluster on this machine, run `quorate up`."
        return ClusterUnreachableError(
            f"cannot connect to a cluster at {show_address(self.url)}. Check that it is running and that this is its "
            f"client address. {hint}"
        )


def cluster_options(command: Command) -> Command:
    """Add the connection options to a command, which receives them as `cluster`."""

    @click.option(
        "--url",
        metavar="URL",
        envvar=URL_ENV_VAR,
        show_envvar=True,
        help="Cluster address: a comma-separated list of HOST:PORT, https://USER:PASSWORD@HOST:PORT, "
        f"{ZOOKEEPER_SCHEME}[USER:PASSWORD@]HOST:PORT/CHROOT for znodes, or {CONSUL_SCHEME}HOST:PORT for Consul keys, "
        f"with the token in {CONSUL_TOKEN_ENV_VAR}.  [default: the cluster in "
        f"./{DEFAULT_DATA_DIR} or ./NAME-data, or the default address of `quorate up`]",
    )
    @certificate_options
    @click.option(
        "--user",
        metavar="NAME[:PASSWORD]",
        help="etcd user or ZooKeeper digest user to authenticate as. Prompts for the password if it is omitted.",
    )
    @functools.wraps(command)
    def with_cluster(
        url: str | None, ca: str | None, cert: str | None, key_file: str | None, user: str | None, **kwargs: Any
    ) -> None:
        options: ClientOptions = {}
        if ca is not None:
            options["ca"] = ca
        if cert is not None:
            options["cert"] = cert
        if key_file is not None:
            options["key"] = key_file
        if user is not None:
            options["user"], colon, password = user.partition(":")
            options["password"] = password if colon else click.prompt("Password", hide_input=True, err=True)
        local_dir = None
        if not url:
            local_dir = local_cluster_dir()
            url = ",".join(local_endpoints("etcd", local_dir))
        command(cluster=ConnectionConfig(url or None, options, local_dir), **kwargs)

    return with_cluster


def require_nonempty(context: click.Context, argument: click.Parameter, value: str) -> str:
    """Reject an empty argument, so that an unset variable in a script cannot select the wrong key or all keys."""
    if not value:
        raise click.BadParameter("must not be empty")
    return value


def run_with_store[R](
    cluster: ConnectionConfig,
    operation: Callable[[KeyValueClient], Coroutine[Any, Any, R]],
    *,
    mutates: bool = False,
    recipes: bool = False,
) -> R:
    """Connect to the cluster, run `operation` and return its result.

    Args:
        cluster: The cluster to connect to.
        operation: An async function that receives the connected client.
        mutates: Whether the operation may change data, so that a failure can leave its outcome unknown.
        recipes: Whether the operation needs locks or elections.

    Raises:
        CliError: A condition failed, or the cluster rejected the request permanently.
        UnavailableError: The cluster is unreachable or temporarily cannot serve the request.
        OutcomeUnknownError: A mutating operation may or may not have taken effect.
    """
    import asyncio

    from quorate import errors

    try:
        return asyncio.run(_connect_and_run(cluster, operation, recipes))
    except KeyboardInterrupt:
        if mutates:
            raise CommandInterruptedError(
                "interrupted: the change may have been made, or may still take effect."
            ) from None
        exit_with_signal(signal.SIGINT)
    except (errors.Conflict, errors.Compacted) as error:
        raise CliError(f"{error}.") from error
    except errors.OutcomeUnknown as error:
        if mutates:
            raise OutcomeUnknownError(
                f"the change may have been made, or may still take effect: check before you retry ({error})."
            ) from error
        raise UnavailableError(f"the cluster did not respond ({error}).") from error
    except errors.Unavailable as error:
        raise UnavailableError(f"the cluster did not respond ({error}).") from error
    except errors.QuorateError as error:
        # Permanent errors, such as an oversized value or a missing permission, must not exit with a code that suggests
        # retrying.
        is_transient = getattr(error, "is_transient", not isinstance(error, errors.Refused))
        error_class = UnavailableError if is_transient else CliError
        raise error_class(f"the cluster rejected the request ({error}).") from error


async def _connect_and_run[R](
    cluster: ConnectionConfig, operation: Callable[[KeyValueClient], Coroutine[Any, Any, R]], recipes: bool
) -> R:
    import asyncio

    from quorate import errors
    from quorate.client.concurrency.cancel_scope import CancelScope
    from quorate.net.failover import STAGGER_S

    async with cluster.open(recipes=recipes) as store:
        connect_scope = CancelScope(cluster.unreachable_error)

        def check_connected() -> None:
            # Fail fast if no server is reachable, but keep waiting for a cluster that is electing a leader.
            if not store.server:
                connect_scope.interrupt()

        last_attempt_s = STAGGER_S * (cluster.url or "").count(",")
        asyncio.get_running_loop().call_later(last_attempt_s + CONNECT_TIMEOUT_S, check_connected)
        try:
            with connect_scope:
                return await operation(store)
        except errors.Unavailable:
            if store.server:
                raise
            raise cluster.unreachable_error() from None


def exit_with_signal(signum: int) -> NoReturn:
    """Terminate as if the signal had not been caught, so that a calling shell script also stops."""
    signal.signal(signum, signal.SIG_DFL)
    if IS_POSIX:  # On Windows, the signal's number would become the exit code.
        os.kill(os.getpid(), signum)
    raise SystemExit(128 + signum)
