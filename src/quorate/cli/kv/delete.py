"""`quorate delete`: deletes a key, or all keys with a prefix."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import click

from quorate.cli.common.errors import CliError
from quorate.cli.common.terminal import echo
from quorate.cli.kv.connect import EXIT_CODES_HELP, ConnectionConfig, cluster_options, require_nonempty, run_with_store
from quorate.common.text import format_count

if TYPE_CHECKING:
    from quorate.cli.kv.connect import KeyValueClient

EPILOG = f"""\b
Examples:
  quorate delete greeting
  quorate delete --prefix jobs/           count the keys and ask for confirmation
  quorate delete --prefix jobs/ --yes     skip the confirmation, for scripts

{EXIT_CODES_HELP}"""


@click.command(epilog=EPILOG)
@click.argument("key", callback=require_nonempty)
@click.option(
    "--prefix", is_flag=True, help="Delete all keys that start with KEY. For znodes, delete KEY and its descendants."
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation with --prefix.")
@cluster_options
def delete(cluster: ConnectionConfig, key: str, prefix: bool, yes: bool) -> None:
    """Delete a key."""
    if not prefix:
        if not run_with_store(cluster, lambda store: store.delete(key), mutates=True):
            raise CliError(f"no such key: {key}")
        return
    if not yes:
        if not sys.stdin.isatty():
            raise click.UsageError("--prefix needs confirmation, but standard input is not a terminal: add --yes")
        count = run_with_store(cluster, lambda store: _count_keys(store, key))
        if count:
            click.confirm(f"Delete {format_count(count, 'key')} starting with {key!r}?", abort=True, err=True)
    deleted = run_with_store(cluster, lambda store: store.delete_prefix(key), mutates=True)
    if not deleted:
        raise CliError(f"no key starts with {key!r}")
    if sys.stdout.isatty():
        echo(f"{deleted:,} deleted")


async def _count_keys(store: KeyValueClient, prefix: str) -> int:
    count = 0
    async for _ in store.scan(prefix, keys_only=True):
        count += 1
    return count
