"""`quorate get`: prints the current or an earlier value of a key, optionally as JSON with its metadata."""

from __future__ import annotations

import click

from quorate.cli.common.errors import CliError
from quorate.cli.kv.connect import EXIT_CODES_HELP, ConnectionConfig, cluster_options, require_nonempty, run_with_store
from quorate.cli.kv.output import entry_to_dict, to_json, write_line, write_value

EPILOG = f"""\b
Examples:
  quorate get greeting
  quorate get config/tls.pem > tls.pem                 save the exact bytes
  quorate get greeting --json                          include the revision
  quorate get /app/config --url zookeeper://db1:2181   read a znode
  quorate get app/config --url consul://db1:8500       read a Consul key

{EXIT_CODES_HELP}"""


@click.command(epilog=EPILOG)
@click.argument("key", callback=require_nonempty)
@click.option("--revision", type=click.IntRange(1), metavar="N", help="Read the value as of this revision.")
@click.option(
    "--json", "json_", is_flag=True, help="Print a JSON object with key, value (or value_base64) and revision."
)
@cluster_options
def get(cluster: ConnectionConfig, key: str, revision: int | None, json_: bool) -> None:
    """Print the value of a key."""
    entry = run_with_store(cluster, lambda store: store.get(key, revision=revision or 0))
    if entry is None:
        raise CliError(f"no such key: {key}")
    if json_:
        write_line(to_json(entry_to_dict(entry)))
    else:
        write_value(entry.value)
