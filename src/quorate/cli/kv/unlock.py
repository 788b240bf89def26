"""`quorate unlock`: forcibly releases one holder's lock, permit or leadership, identified by its fencing token."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Final, cast

import click

from quorate.cli.common.errors import CliError
from quorate.cli.common.terminal import echo
from quorate.cli.kv.connect import ZOOKEEPER_SCHEME, ConnectionConfig, cluster_options, require_nonempty, run_with_store
from quorate.cli.kv.output import escape_line

if TYPE_CHECKING:
    from quorate.cli.kv.connect import KeyValueClient
    from quorate.client.async_client import AsyncClient
    from quorate.client.recipes.lock_base import AsyncBaseLock
    from quorate.client.recipes.wait_queue import Contender

KINDS: Final = ("lock", "election", "rwlock", "semaphore")
EPILOG = """\b
Examples:
  quorate unlock backup                      show the holder and ask for confirmation
  quorate unlock backup --fencing-token 812  only if the holder still has this fencing token
  quorate unlock scheduler --kind election   end the leader's term

The holder is notified and keeps its other locks. The next waiter acquires the lock immediately, with a higher fencing
token. It does not wait for the old holder to stop: a holder that is paused or disconnected may continue for a while, so
protect shared data with the token.

A holder that uses etcd's own recipe, such as `etcdctl lock`, is notified by revoking its lease. That also deletes its
other leased keys.

\b
Exit codes: 0 released; 1 not held, or the holder has changed; 2 invalid arguments;
3 it may have been released; 69 the cluster is unavailable.
"""


@click.command(epilog=EPILOG)
@click.argument("name", callback=require_nonempty)
@click.option(
    "--fencing-token",
    "token",
    type=click.IntRange(1),
    metavar="N",
    help="Release only the holder with this fencing token.",
)
@click.option(
    "--kind",
    type=click.Choice(KINDS),
    default="lock",
    show_default=True,
    help="The type of recipe that NAME refers to.",
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@cluster_options
def unlock(cluster: ConnectionConfig, name: str, token: int | None, kind: str, yes: bool) -> None:
    """Release a lock that another client holds.

    If the lock passes to another client in the meantime, nothing is released.
    """
    if cluster.url is not None and cluster.url.startswith(ZOOKEEPER_SCHEME):
        raise click.UsageError(
            "a ZooKeeper lock can only be released safely by expiring its holder's session, which a ZooKeeper client "
            "cannot do. Use Unlock on the console's Locks page: `quorate console`."
        )
    description = f"{kind} {name!r}"
    holders = run_with_store(cluster, lambda store: _create_recipe(store, kind, name).holders(), recipes=True)
    holder = _select_holder(holders, token, description)
    if token is None and not yes and sys.stdin.isatty():
        click.confirm(f"Release {description}, held by {_describe_holder(holder)}?", abort=True, err=True)
    if not run_with_store(
        cluster, lambda store: _create_recipe(store, kind, name).force_release(holder.token), mutates=True, recipes=True
    ):
        raise CliError(f"{_describe_holder(holder)} no longer holds {description}. Nothing was released.")
    echo(f"released {description}, held by {_describe_holder(holder)}")


def _create_recipe(store: KeyValueClient, kind: str, name: str) -> AsyncBaseLock:
    client = cast("AsyncClient", store)
    if kind == "semaphore":
        # Only a semaphore's users know its limit, so every contender is treated as a possible holder.
        return client.semaphore(name, limit=sys.maxsize).permit()
    if kind == "rwlock":
        return client.rwlock(name).write()
    return client.election(name) if kind == "election" else client.lock(name)


def _select_holder(holders: list[Contender], token: int | None, description: str) -> Contender:
    """Return the holder with `token`, or the only holder if `token` is `None`. Otherwise raise `CliError`."""
    if not holders:
        raise CliError(f"{description} is not held. For another kind of recipe, use --kind.")
    matching = [holder for holder in holders if token in (None, holder.token)]
    if len(matching) == 1:
        return matching[0]
    holder_list = ", ".join(map(_describe_holder, holders))
    if matching:
        raise CliError(f"{description} has several holders: {holder_list}. Choose one with --fencing-token.")
    raise CliError(f"no holder of {description} has token {token}. It is held by {holder_list}. Nothing was released.")


def _describe_holder(holder: Contender) -> str:
    owner = escape_line(holder.owner.encode(errors="replace")) or "an unnamed client"
    return f"{owner} (token {holder.token})"
