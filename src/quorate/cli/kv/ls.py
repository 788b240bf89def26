"""`quorate ls`: which keys there are."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import click

from quorate.cli.common.tables import show_bytes
from quorate.cli.kv.connect import EXIT_CODES, Cluster, cluster_options, on_cluster
from quorate.cli.kv.output import as_json, dump, write_line

if TYPE_CHECKING:
    from quorate.cli.kv.connect import Store

EPILOG = f"""\b
Examples:
  quorate ls
  quorate ls config/
  quorate ls -l config/                    revision, size and age (which only znodes know), key
  quorate ls --json config/ > backup.jsonl
  quorate ls --url zookeeper://db1:2181    every znode

Keys that begin with `quorate/` belong to locks, elections and queues.

{EXIT_CODES}"""


@click.command(epilog=EPILOG)
@click.argument("prefix", default="")
@click.option("-l", "--long", "long_", is_flag=True, help="Also revision, size and age.")
@click.option("--json", "json_", is_flag=True, help="Print an object a line: key, value (or value_base64), revision.")
@cluster_options
def ls(cluster: Cluster, prefix: str, long_: bool, json_: bool) -> None:
    """List keys.

    Those that begin with PREFIX; of znodes, PREFIX and all below it.
    """

    async def list_(store: Store) -> None:
        async for entry in store.scan(prefix, keys_only=not (long_ or json_)):
            if json_:
                write_line(dump(as_json(entry)))
            elif long_:
                # Only znodes know when they were changed.
                changed_at = getattr(entry, "changed_at", None)
                age = "-" if changed_at is None else show_age(time.time() - changed_at)
                write_line(f"{entry.revision:>10}  {show_bytes(len(entry.value)):>9}  {age:>5}  {entry.key}")
            else:
                write_line(entry.key)

    on_cluster(cluster, list_)


def show_age(seconds: float) -> str:
    """`12s`, `5m`, `3h`, `40d`."""
    for unit, length in (("d", 86400), ("h", 3600), ("m", 60)):
        if seconds >= length:
            return f"{seconds / length:.0f}{unit}"
    return f"{max(seconds, 0):.0f}s"
