"""`quorate delete`: delete a key, or many."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import click

from quorate.cli.common.errors import CommandError
from quorate.cli.kv.connect import EXIT_CODES, Cluster, cluster_options, not_empty, on_cluster

if TYPE_CHECKING:
    from quorate.cli.kv.connect import Store

EPILOG = f"""\b
Examples:
  quorate delete greeting
  quorate delete --prefix jobs/           says how many there are, and asks
  quorate delete --prefix jobs/ --yes     in a script

{EXIT_CODES}"""


@click.command(epilog=EPILOG)
@click.argument("key", callback=not_empty)
@click.option("--prefix", is_flag=True, help="All keys that begin with KEY; of znodes, KEY and all below it.")
@click.option("--yes", is_flag=True, help="With --prefix: do not ask.")
@cluster_options
def delete(cluster: Cluster, key: str, prefix: bool, yes: bool) -> None:
    """Delete a key."""
    if not prefix:
        if not on_cluster(cluster, lambda store: store.delete(key), changes=True):
            raise CommandError(f"no such key: {key}")
        return
    if not yes:
        if not sys.stdin.isatty():
            raise click.UsageError("--prefix asks before it deletes, and nobody is there to answer: add --yes")
        count = on_cluster(cluster, lambda store: _count(store, key))
        if count:
            keys = "1 key" if count == 1 else f"{count:,} keys"
            click.confirm(f"Delete {keys} that begin with {key!r}?", abort=True, err=True)
    deleted = on_cluster(cluster, lambda store: store.delete_prefix(key), changes=True)
    if not deleted:
        raise CommandError(f"no key begins with {key!r}")
    if sys.stdout.isatty():
        click.echo(f"{deleted:,} deleted")


async def _count(store: Store, prefix: str) -> int:
    count = 0
    async for _ in store.scan(prefix, keys_only=True):
        count += 1
    return count
