"""How the commands for users of a cluster reach it: options, connection, errors.

    @click.command()
    @cluster_options
    def size(cluster: Cluster) -> None:
        entry = on_cluster(cluster, lambda store: store.get("motd"))

Keys of Quorate and etcd and znodes of ZooKeeper look the same to a command: both are a `Store`.
"""

from __future__ import annotations

import functools
import os
import signal
import socket
from collections.abc import AsyncIterator, Callable, Coroutine
from dataclasses import dataclass
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, NoReturn, Protocol, TypeVar

import click

from quorate.cli.common.credentials import certificate_options
from quorate.cli.common.discovery import DATA, endpoints_here
from quorate.cli.common.errors import CommandError, Interrupted, OutcomeUnknown, Unavailable

if TYPE_CHECKING:
    from contextlib import AbstractAsyncContextManager

    from quorate.client.recipes.wait_queue import Contender
    from quorate.client.shared.config import ClientOptions
    from quorate.client.shared.values import Change, Entry

    # Defined only for type checkers, because creating a Protocol class adds to the startup time of every command.
    class Held(Protocol):
        """A lock or a leadership."""

        @property
        def token(self) -> int: ...
        @property
        def remaining(self) -> float: ...
        def on_lost(self, callback: Callable[[], object]) -> None: ...
        async def acquire(self) -> int: ...
        async def release(self) -> None: ...
        async def holders(self) -> list[Contender]: ...

    class Store(Protocol):
        """What commands need of `AsyncClient` and `AsyncZnodes`.  They raise the errors of `quorate.errors`."""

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
        def lock(self, name: str, *, ttl: float, timeout: float | None = None) -> Held: ...
        def election(self, name: str, *, ttl: float, timeout: float | None = None) -> Held: ...


ENVIRONMENT: Final = "QUORATE_URL"
ZOOKEEPER: Final = "zookeeper://"
CONNECT_LIMIT_S: Final = 2.0
EXIT_CODES: Final = """\b
Exit codes: 0 done; 1 no such key, a condition does not hold, or the cluster refuses; 2 wrong arguments;
3 a change may have been made; 69 no cluster answers.
"""

R = TypeVar("R")
Command = Callable[..., None]


class NoAnswer(Unavailable):
    """No server was ever reached."""


@dataclass(frozen=True, slots=True)
class Cluster:
    """Which cluster, and as whom."""

    url: str | None
    """None: that of `quorate up` on this machine."""
    options: ClientOptions

    def open(self, *, recipes: bool) -> AbstractAsyncContextManager[Store]:
        """`lock` and `election` work only with `recipes`.  Raises click.BadParameter."""
        try:
            if self.url is not None and self.url.startswith(ZOOKEEPER):
                from quorate.client.shared.config import tls_context
                from quorate.client.zookeeper.kv_adapter import AsyncZnodes

                if "user" in self.options:
                    raise ValueError("ZooKeeper's service has no users")
                tls = tls_context(self.options) if self.options else None
                return AsyncZnodes(self.url, f"{socket.gethostname()}:{os.getpid()}", tls)
            # AsyncKVClient is the AsyncClient without recipes, and imported in three quarters of the time.
            module, name = ("async_client", "AsyncClient") if recipes else ("kv.keys", "AsyncKVClient")
            client: AbstractAsyncContextManager[Store] = getattr(import_module(f"quorate.client.{module}"), name)(
                self.url, **self.options
            )
            return client
        except (ValueError, OSError) as error:
            raise click.BadParameter(str(error), param_hint="--url") from error

    def no_answer(self) -> NoAnswer:
        if self.url is None:
            return NoAnswer(
                "no cluster answers on this machine. Start one with `quorate up`, "
                f"or say where yours is: --url HOST:PORT, or the variable {ENVIRONMENT}."
            )
        place = self.url.rpartition("@")[2]
        speaks_tls = self.options.keys() & {"ca", "cert"} or self.url.startswith("https:")
        hint = (
            "Does it speak TLS, and take your certificate (--ca, --cert and --key)?"
            if speaks_tls
            else "If it speaks TLS, say so with --ca, and who you are with --cert and --key."
        )
        return NoAnswer(f"no cluster answers at {place}. Does it run, and is this its address for clients? {hint}")


def cluster_options(command: Command) -> Command:
    """Gives a command the argument `cluster`."""

    @click.option(
        "--url",
        metavar="URL",
        envvar=ENVIRONMENT,
        show_envvar=True,
        help="HOST:PORT, several with commas between them, or https://USER:PASSWORD@HOST:PORT; for znodes "
        f"{ZOOKEEPER}HOST:PORT/CHROOT.  [default: the cluster of ./{DATA}, else that of `quorate up` on this machine]",
    )
    @certificate_options
    @click.option("--user", metavar="NAME[:PASSWORD]", help="Asks for the password if it is not given.")
    @functools.wraps(command)
    def with_cluster(
        url: str | None, ca: str | None, cert: str | None, key_file: str | None, user: str | None, **rest: Any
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
        command(cluster=Cluster(url or ",".join(endpoints_here("etcd")) or None, options), **rest)

    return with_cluster


def not_empty(context: click.Context, argument: click.Parameter, value: str) -> str:
    """Callback of an argument.  An unset variable in a script must not mean a key, or all of them."""
    if not value:
        raise click.BadParameter("expected at least one character")
    return value


def on_cluster(
    cluster: Cluster,
    work: Callable[[Store], Coroutine[Any, Any, R]],
    *,
    changes: bool = False,
    recipes: bool = False,
) -> R:
    """What `work` returns.  `changes` says that it may change something, `recipes` that it needs locks or elections.

    Raises CommandError where a condition does not hold, Unavailable, and OutcomeUnknown if it `changes` something.
    """
    import asyncio

    from quorate import errors

    try:
        return asyncio.run(_work(cluster, work, recipes))
    except KeyboardInterrupt:
        if changes:
            raise Interrupted("interrupted: it may have been done, or may yet be.") from None
        end_by(signal.SIGINT)
    except (errors.Conflict, errors.Compacted) as error:
        raise CommandError(f"{error}.") from error
    except errors.OutcomeUnknown as error:
        if changes:
            raise OutcomeUnknown(
                f"it may have been done, or may yet be: look before you try again ({error})."
            ) from error
        raise Unavailable(f"the cluster did not answer ({error}).") from error
    except errors.Unavailable as error:
        raise Unavailable(f"the cluster did not answer ({error}).") from error
    except errors.QuorateError as error:
        # What will not pass by itself is nothing to try again later: a value that is too large, a missing right.
        kind = Unavailable if getattr(error, "is_transient", True) else CommandError
        raise kind(f"the cluster refused ({error}).") from error


async def _work(cluster: Cluster, work: Callable[[Store], Coroutine[Any, Any, R]], recipes: bool) -> R:
    import asyncio

    from quorate import errors
    from quorate.client.concurrency.cancel_scope import Interruptible

    async with cluster.open(recipes=recipes) as store:
        unreachable = Interruptible(cluster.no_answer)

        def look() -> None:
            # A cluster that cannot be reached is said at once; one that is electing a leader gets its time.
            if not store.server:
                unreachable.interrupt()

        asyncio.get_running_loop().call_later(CONNECT_LIMIT_S, look)
        try:
            with unreachable:
                return await work(store)
        except errors.Unavailable:
            if store.server:
                raise
            raise cluster.no_answer() from None


def end_by(number: int, *, group: bool = False) -> NoReturn:
    """End as if the signal had not been caught, so that a script around this command ends, too."""
    signal.signal(number, signal.SIG_DFL)
    if group:
        os.killpg(0, number)
    else:
        os.kill(os.getpid(), number)
    raise SystemExit(128 + number)
