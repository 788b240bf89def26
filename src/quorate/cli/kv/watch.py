"""`quorate watch`: prints each change under a key prefix or znode subtree as a line of text or JSON."""

from __future__ import annotations

import asyncio
import errno
import os
import stat
import sys
from typing import TYPE_CHECKING

import click

from quorate.cli.kv.connect import EXIT_CODES_HELP, ConnectionConfig, cluster_options, run_with_store
from quorate.cli.kv.output import encode_key, entry_to_dict, escape_line, text_or_base64, to_json, write_line
from quorate.client.concurrency.cancel_scope import CancelScope
from quorate.client.shared.values import Change
from quorate.common.platforms import IS_POSIX

if TYPE_CHECKING:
    from quorate.cli.kv.connect import KeyValueClient

EPILOG = f"""\b
Examples:
  quorate watch config/
  quorate watch config/ --revision 812        replay changes from revision 812, then keep watching
  quorate watch config/ --json | while read -r change; do ./reload.sh "$change"; done

After a lost connection, the watch resumes without missing changes. If those changes have been compacted, it prints
an error and exits with code 1. In that case, read the keys again (quorate ls) and start a new watch. Znodes and
Consul keys have no history, so a watch may skip a change that is quickly followed by another.

{EXIT_CODES_HELP}"""


@click.command(epilog=EPILOG)
@click.argument("prefix", default="")
@click.option("--revision", type=click.IntRange(1), metavar="N", help="Start watching at this revision.")
@click.option(
    "--json",
    "json_",
    is_flag=True,
    help='Print one JSON object per line, with type ("put" or "delete"), key, value and revision.',
)
@cluster_options
def watch(cluster: ConnectionConfig, prefix: str, revision: int | None, json_: bool) -> None:
    """Print changes to keys until interrupted.

    Watches the keys that start with PREFIX. For znodes, watches PREFIX and its descendants. Each change is printed on
    one line, as `put KEY VALUE` or `delete KEY`, with control characters escaped.
    """

    async def print_changes(store: KeyValueClient) -> None:
        with _interrupt_on_broken_pipe():
            async for change in store.watch(prefix, prefix=True, revision=revision or 0):
                write_line(_format_json(change) if json_ else _format_text(change), flush=True)

    run_with_store(cluster, print_changes)


def _format_text(change: Change) -> str:
    key = escape_line(encode_key(change.key))
    return f"delete {key}" if change.entry is None else f"put {key} {escape_line(change.entry.value)}"


def _format_json(change: Change) -> str:
    if change.entry is not None:
        return to_json({"type": "put", **entry_to_dict(change.entry)})
    return to_json({"type": "delete", **text_or_base64("key", encode_key(change.key)), "revision": change.revision})


def _interrupt_on_broken_pipe() -> CancelScope:
    """Return a scope that raises `BrokenPipeError` as soon as the reader of stdout closes the pipe.

    Without it, `quorate watch | head -1` would not exit until the next change.
    """
    scope = CancelScope(lambda: BrokenPipeError(errno.EPIPE, "the output pipe was closed"))
    stdout_fd = sys.stdout.fileno()
    status = os.fstat(stdout_fd)
    # Windows cannot poll a pipe. On macOS, the write end of a named pipe is readable whenever it holds unread data.
    can_poll = IS_POSIX and (status.st_nlink == 0 or sys.platform != "darwin")
    if can_poll and stat.S_ISFIFO(status.st_mode):
        loop = asyncio.get_running_loop()

        def on_pipe_closed() -> None:
            loop.remove_reader(stdout_fd)
            scope.interrupt()

        loop.add_reader(stdout_fd, on_pipe_closed)
    return scope
