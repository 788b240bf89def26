"""`quorate unlock`: release a lock that another client holds."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Final, cast

import click

from quorate.cli.common.errors import CommandError
from quorate.cli.kv.connect import ZOOKEEPER, Cluster, cluster_options, not_empty, on_cluster
from quorate.cli.kv.output import one_line

if TYPE_CHECKING:
    from quorate.cli.kv.connect import Store
    from quorate.client.async_client import AsyncClient
    from quorate.client.recipes.lock_base import AsyncBaseLock
    from quorate.client.recipes.wait_queue import Contender

KINDS: Final = ("lock", "election", "rwlock", "semaphore")
EPILOG = """\b
Examples:
  quorate unlock backup                      shows the holder, and asks in a terminal
  quorate unlock backup --token 812          only if the holder still has this fencing token
  quorate unlock scheduler --kind election   ends the leader's term

The holder is notified and keeps its other locks. The next waiter acquires the lock immediately, with a higher fencing
token. It does not wait for the old holder to stop: a holder that is paused or disconnected may continue for a while, so
protect shared data with the token.

A holder that uses etcd's own recipe, such as `etcdctl lock`, is notified by revoking its lease. That also deletes its
other leased keys.

\b
Exit codes: 0 released; 1 not held, or the holder has changed; 2 wrong arguments;
3 it may have been released; 69 the cluster is unavailable.
"""


@click.command(epilog=EPILOG)
@click.argument("name", callback=not_empty)
@click.option("--token", type=click.IntRange(1), metavar="N", help="Release only the holder with this fencing token.")
@click.option("--kind", type=click.Choice(KINDS), default="lock", show_default=True, help="The recipe that NAME names.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@cluster_options
def unlock(cluster: Cluster, name: str, token: int | None, kind: str, yes: bool) -> None:
    """Release a lock that another client holds.

    If the lock passes to another client in the meantime, nothing is released.
    """
    if cluster.url is not None and cluster.url.startswith(ZOOKEEPER):
        raise click.UsageError(
            "a ZooKeeper lock can only be released safely by expiring its holder's session, which a ZooKeeper client "
            "cannot do. Use Unlock on the console's page of locks: `quorate console`."
        )
    what = f"{kind} {name!r}"
    holders = on_cluster(cluster, lambda store: _recipe(store, kind, name).holders(), recipes=True)
    holder = _choose(holders, token, what)
    if token is None and not yes and sys.stdin.isatty():
        click.confirm(f"Release {what}, held by {_describe(holder)}?", abort=True, err=True)
    if not on_cluster(
        cluster, lambda store: _recipe(store, kind, name).force_release(holder.token), changes=True, recipes=True
    ):
        raise CommandError(f"{_describe(holder)} no longer holds {what}. Nothing was released.")
    click.echo(f"released {what}, held by {_describe(holder)}")


def _recipe(store: Store, kind: str, name: str) -> AsyncBaseLock:
    client = cast("AsyncClient", store)
    if kind == "semaphore":
        # Only its users know a semaphore's limit, so every claim is offered as a holder.
        return client.semaphore(name, limit=sys.maxsize).permit()
    if kind == "rwlock":
        return client.rwlock(name).write()
    return client.election(name) if kind == "election" else client.lock(name)


def _choose(holders: list[Contender], token: int | None, what: str) -> Contender:
    if not holders:
        raise CommandError(f"{what} is not held. For another kind of recipe, use --kind.")
    matching = [holder for holder in holders if token in (None, holder.token)]
    if len(matching) == 1:
        return matching[0]
    listed = ", ".join(map(_describe, holders))
    if matching:
        raise CommandError(f"{what} has several holders: {listed}. Choose one with --token.")
    raise CommandError(f"no holder of {what} has token {token}. It is held by {listed}. Nothing was released.")


def _describe(holder: Contender) -> str:
    owner = one_line(holder.owner.encode(errors="replace")) or "an unnamed client"
    return f"{owner} (token {holder.token})"
