"""`quorate ls`: lists the keys that start with a prefix."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import click

from quorate.cli.common.tables import format_bytes
from quorate.cli.kv.connect import EXIT_CODES_HELP, ConnectionConfig, cluster_options, run_with_store
from quorate.cli.kv.output import entry_to_dict, to_json, write_line

if TYPE_CHECKING:
    from quorate.cli.kv.connect import KeyValueClient

EPILOG = f"""\b
Examples:
  quorate ls
  quorate ls config/
  quorate ls -l config/                    show revision, size, age (znodes only) and key
  quorate ls --json config/ > backup.jsonl
  quorate ls --url zookeeper://db1:2181    list all znodes

Keys that start with `quorate/` belong to locks, elections and queues.

{EXIT_CODES_HELP}"""


@click.command(epilog=EPILOG)
@click.argument("prefix", default="")
@click.option("-l", "--long", "long_", is_flag=True, help="Also show each key's revision, size and age.")
@click.option(
    "--json",
    "json_",
    is_flag=True,
    help="Print one JSON object per line, with key, value (or value_base64) and revision.",
)
@cluster_options
def ls(cluster: ConnectionConfig, prefix: str, long_: bool, json_: bool) -> None:
    """List keys.

    Lists the keys that start with PREFIX. For znodes, lists PREFIX and its descendants.
    """

    async def print_keys(store: KeyValueClient) -> None:
        async for entry in store.scan(prefix, keys_only=not (long_ or json_)):
            if json_:
                write_line(to_json(entry_to_dict(entry)))
            elif long_:
                # Only znodes have a modification time.
                changed_at = getattr(entry, "changed_at", None)
                age = "-" if changed_at is None else format_age(time.time() - changed_at)
                write_line(f"{entry.revision:>10}  {format_bytes(len(entry.value)):>9}  {age:>5}  {entry.key}")
            else:
                write_line(entry.key)

    run_with_store(cluster, print_keys)


def format_age(seconds: float) -> str:
    """Format a duration in its largest unit, such as `12s`, `5m`, `3h` or `40d`."""
    for unit, unit_s in (("d", 86400), ("h", 3600), ("m", 60)):
        if seconds >= unit_s:
            return f"{seconds / unit_s:.0f}{unit}"
    return f"{max(seconds, 0):.0f}s"
