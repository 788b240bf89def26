"""`quorate watch`: changes of keys as they come."""

from __future__ import annotations

import asyncio
import errno
import os
import stat
import sys
from typing import TYPE_CHECKING

import click

from quorate.cli.kv.connect import EXIT_CODES, Cluster, cluster_options, on_cluster
from quorate.cli.kv.output import as_json, dump, key_of, one_line, text_or_base64, write_line
from quorate.client.concurrency.cancel_scope import Interruptible
from quorate.client.shared.values import Change

if TYPE_CHECKING:
    from quorate.cli.kv.connect import Store

EPILOG = f"""\b
Examples:
  quorate watch config/
  quorate watch config/ --revision 812        what has happened since, then what happens
  quorate watch config/ --json | while read -r change; do ./reload.sh "$change"; done

It goes on over lost connections, without a gap.  If the cluster no longer keeps the changes in between, it says so and
ends with exit code 1: read the keys again (quorate ls), then watch again.

{EXIT_CODES}"""


@click.command(epilog=EPILOG)
@click.argument("prefix", default="")
@click.option("--revision", type=click.IntRange(1), metavar="N", help="Begin with the changes of this revision.")
@click.option(
    "--json", "json_", is_flag=True, help='Print an object a line: type ("put" or "delete"), key, value, revision.'
)
@cluster_options
def watch(cluster: Cluster, prefix: str, revision: int | None, json_: bool) -> None:
    """Print changes of keys, until Ctrl-C.

    Those of keys that begin with PREFIX; of znodes, of PREFIX and all below it.  One line for each: `put KEY VALUE` or
    `delete KEY`, with control characters as \\n, \\t and so on.
    """

    async def follow(store: Store) -> None:
        with _while_read():
            async for change in store.watch(prefix, prefix=True, revision=revision or 0):
                write_line(_json_line(change) if json_ else _text_line(change), flush=True)

    on_cluster(cluster, follow)


def _text_line(change: Change) -> str:
    key = one_line(key_of(change.key))
    return f"delete {key}" if change.entry is None else f"put {key} {one_line(change.entry.value)}"


def _json_line(change: Change) -> str:
    if change.entry is not None:
        return dump({"type": "put", **as_json(change.entry)})
    return dump({"type": "delete", **text_or_base64("key", key_of(change.key)), "revision": change.revision})


def _while_read() -> Interruptible:
    """The block ends as soon as nobody reads the output any more: with `| head -1`, not only at the next change."""
    reader_left = Interruptible(lambda: BrokenPipeError(errno.EPIPE, "nobody reads the output"))
    output = sys.stdout.fileno()
    if stat.S_ISFIFO(os.fstat(output).st_mode):
        loop = asyncio.get_running_loop()

        def end() -> None:
            loop.remove_reader(output)
            reader_left.interrupt()

        loop.add_reader(output, end)
    return reader_left
