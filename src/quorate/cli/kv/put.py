"""`quorate put`: writes a key from an argument or stdin, optionally only if it is missing or at a given revision."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from quorate.cli.common.errors import CliError
from quorate.cli.common.paths import UserPath
from quorate.cli.kv.connect import EXIT_CODES_HELP, ConnectionConfig, cluster_options, require_nonempty, run_with_store
from quorate.cli.kv.output import encode_key, text_or_base64, to_json, write_line
from quorate.common.user_files import read_bytes

if TYPE_CHECKING:
    from quorate.cli.kv.connect import KeyValueClient

MAX_VALUE_BYTES = 64 << 20
"""The highest `limits.max_request_bytes` that a node accepts."""

EPILOG = f"""\b
Examples:
  quorate put greeting hello
  quorate put config/tls.pem --file tls.pem
  date | quorate put last-run -                     read the value from standard input
  quorate put offset -- -5                          write a value that starts with a dash
  quorate put installed-by "$HOSTNAME" --if-missing && ./install.sh

{EXIT_CODES_HELP}"""


@click.command(epilog=EPILOG)
@click.argument("key", callback=require_nonempty)
@click.argument("value", required=False)
@click.option("--file", type=UserPath(path_type=Path), metavar="FILE", help="Read the value from a file.")
@click.option("--if-missing", is_flag=True, help="Write only if the key does not exist.")
@click.option(
    "--if-revision",
    type=click.IntRange(1),
    metavar="N",
    help="Write only if the key was last modified at this revision.",
)
@click.option("--json", "json_", is_flag=True, help="Print a JSON object with key and revision.")
@cluster_options
def put(
    cluster: ConnectionConfig,
    key: str,
    value: str | None,
    file: Path | None,
    if_missing: bool,
    if_revision: int | None,
    json_: bool,
) -> None:
    """Write a key.

    If VALUE is omitted or is -, the value is read from standard input. On a terminal, the new revision is printed.
    """
    if if_missing and if_revision is not None:
        raise click.UsageError("--if-missing and --if-revision are mutually exclusive")
    data = _read_value(value, file)

    async def write(store: KeyValueClient) -> int:
        if if_missing:
            return await store.create(key, data)
        if if_revision is None:
            return await store.put(key, data)
        entry = await store.get(key)
        if entry is None or entry.revision != if_revision:
            actual_state = "does not exist" if entry is None else f"has revision {entry.revision}"
            raise CliError(f"nothing was written: {key} {actual_state}")
        return await store.replace(entry, data)

    revision = run_with_store(cluster, write, mutates=True)
    if json_:
        write_line(to_json({**text_or_base64("key", encode_key(key)), "revision": revision}))
    elif sys.stdout.isatty():
        write_line(f"revision {revision}")


def _read_value(value: str | None, file: Path | None) -> bytes:
    if file is not None:
        if value is not None:
            raise click.UsageError("VALUE and --file are mutually exclusive")
        try:
            return read_bytes(file, MAX_VALUE_BYTES)
        except OSError as error:
            raise click.BadParameter(f"{file}: {error.strerror}", param_hint="--file") from error
    if value is not None and value != "-":
        return value.encode("utf-8", "surrogateescape")
    if value is None and sys.stdin.isatty():
        raise click.UsageError("missing value: pass VALUE, --file, or - to read standard input")
    return read_bytes(sys.stdin.buffer, MAX_VALUE_BYTES)
