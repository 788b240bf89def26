"""`quorate put`: write a key."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from quorate.cli.common.errors import CommandError
from quorate.cli.kv.connect import EXIT_CODES, Cluster, cluster_options, not_empty, on_cluster
from quorate.cli.kv.output import dump, key_of, text_or_base64, write_line

if TYPE_CHECKING:
    from quorate.cli.kv.connect import Store

EPILOG = f"""\b
Examples:
  quorate put greeting hello
  quorate put config/tls.pem --file tls.pem
  date | quorate put last-run -                     every byte of the input
  quorate put offset -- -5                          a value that looks like an option
  quorate put installed-by "$HOSTNAME" --if-missing && ./install.sh

{EXIT_CODES}"""


@click.command(epilog=EPILOG)
@click.argument("key", callback=not_empty)
@click.argument("value", required=False)
@click.option("--file", type=click.Path(path_type=Path), metavar="FILE", help="Take the value from a file.")
@click.option("--if-missing", is_flag=True, help="Only if there is no such key.")
@click.option("--if-revision", type=click.IntRange(1), metavar="N", help="Only if its last change has this revision.")
@click.option("--json", "json_", is_flag=True, help="Print an object: key, revision.")
@cluster_options
def put(
    cluster: Cluster,
    key: str,
    value: str | None,
    file: Path | None,
    if_missing: bool,
    if_revision: int | None,
    json_: bool,
) -> None:
    """Write a key.

    Without VALUE, or with - for it, the value is read from the standard input.  The revision of the change is printed
    on a terminal.
    """
    if if_missing and if_revision is not None:
        raise click.UsageError("--if-missing and --if-revision exclude each other")
    data = _read_value(value, file)

    async def write(store: Store) -> int:
        if if_missing:
            return await store.create(key, data)
        if if_revision is None:
            return await store.put(key, data)
        entry = await store.get(key)
        if entry is None or entry.revision != if_revision:
            found = "does not exist" if entry is None else f"has revision {entry.revision}"
            raise CommandError(f"nothing was written: {key} {found}")
        return await store.replace(entry, data)

    revision = on_cluster(cluster, write, changes=True)
    if json_:
        write_line(dump({**text_or_base64("key", key_of(key)), "revision": revision}))
    elif sys.stdout.isatty():
        write_line(f"revision {revision}")


def _read_value(value: str | None, file: Path | None) -> bytes:
    if file is not None:
        if value is not None:
            raise click.UsageError("VALUE and --file exclude each other")
        try:
            return file.read_bytes()
        except OSError as error:
            raise click.BadParameter(str(error), param_hint="--file") from error
    if value is not None and value != "-":
        return value.encode("utf-8", "surrogateescape")
    if value is None and sys.stdin.isatty():
        raise click.UsageError("no value: give VALUE, --file, or - to type it")
    return sys.stdin.buffer.read()
