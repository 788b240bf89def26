"""`quorate get`: the value of a key."""

from __future__ import annotations

import click

from quorate.cli.common.errors import CommandError
from quorate.cli.kv.connect import EXIT_CODES, Cluster, cluster_options, not_empty, on_cluster
from quorate.cli.kv.output import as_json, dump, write, write_line

EPILOG = f"""\b
Examples:
  quorate get greeting
  quorate get config/tls.pem > tls.pem                 every byte as it is
  quorate get greeting --json                          with its revision
  quorate get /app/config --url zookeeper://db1:2181   a znode

{EXIT_CODES}"""


@click.command(epilog=EPILOG)
@click.argument("key", callback=not_empty)
@click.option("--revision", type=click.IntRange(1), metavar="N", help="The value as of this revision of the cluster.")
@click.option("--json", "json_", is_flag=True, help="Print an object: key, value (or value_base64), revision.")
@cluster_options
def get(cluster: Cluster, key: str, revision: int | None, json_: bool) -> None:
    """Print the value of a key, as it is."""
    entry = on_cluster(cluster, lambda store: store.get(key, revision=revision or 0))
    if entry is None:
        raise CommandError(f"no such key: {key}")
    if json_:
        write_line(dump(as_json(entry)))
    else:
        write(entry.value)
