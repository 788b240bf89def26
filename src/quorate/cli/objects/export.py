"""`quorate export`: writes objects as JSON Lines, one page of the HTTP API's listing at a time."""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import aclosing, contextmanager, nullcontext
from pathlib import Path
from random import SystemRandom
from typing import IO, TYPE_CHECKING

import click

from quorate.cli.common.credentials import certificate_options, create_tls_context, load_token
from quorate.cli.common.discovery import local_cluster_dir, local_endpoints
from quorate.cli.common.errors import CliError, UnavailableError
from quorate.cli.common.paths import UserPath, split_arguments
from quorate.cli.common.progress import ProgressDisplay
from quorate.cli.common.terminal import echo
from quorate.common.addresses import split_addresses
from quorate.common.text import escape_controls, format_count
from quorate.errors import QuorateError, Unavailable

if TYPE_CHECKING:
    from quorate.client.objects.sender import RequestSender

EPILOG = """\b
Examples:
  quorate export -o shop.jsonl             export all classes
  quorate export Order | jq .state.status
  quorate export Order Stock --url https://db1:8000 --token-file token

An export is not a snapshot. Each object that exists throughout appears once, in a state that is at least as recent as
the start of the export. For a backup, use `quorate snapshot save`.
"""


@click.command(epilog=EPILOG)
@click.argument("classes", metavar="[CLASS]...", nargs=-1, callback=split_arguments)
@click.option(
    "-o",
    "--output",
    type=UserPath(dir_okay=False, path_type=Path),
    help="File to write. It appears only once the export is complete.  [default: standard output]",
)
@click.option("--force", is_flag=True, help="Overwrite the file if it exists.")
@click.option(
    "--url",
    metavar="URL",
    envvar="QUORATE_OBJECTS_URL",
    show_envvar=True,
    help="Comma-separated URLs of the objects API.  [default: the cluster in ./NAME-data, or http://localhost:8000]",
)
@click.option(
    "--token-file",
    type=UserPath(exists=True, dir_okay=False, path_type=Path),
    help="File with one of the tokens in the nodes' objects.token_file.",
)
@click.option("--timeout", type=float, default=30, show_default=True, metavar="SECONDS", help="Time for each page.")
@certificate_options
def export(
    classes: Sequence[str],
    output: Path | None,
    force: bool,
    url: str | None,
    token_file: Path | None,
    timeout: float,
    ca: str | None,
    cert: str | None,
    key_file: str | None,
) -> None:
    """Export objects as JSON Lines.

    Writes a line for each object of the given classes, or of all classes. `quorate import` reads these lines.
    """
    from quorate.client.objects.node_pool import NodePool
    from quorate.client.objects.sender import RequestSender

    tls = create_tls_context(ca, cert, key_file) if ca or cert else None
    addresses = split_addresses(url) if url else local_endpoints("objects", local_cluster_dir()) or ["localhost:8000"]
    urls = [address if "://" in address or not tls else f"https://{address}" for address in addresses]
    if tls and any("http://" in address for address in urls):
        raise click.UsageError("--ca and --cert need an https:// URL")
    headers = {"authorization": f"Bearer {load_token(token_file)}"} if token_file else {}
    try:
        sender = RequestSender(NodePool(urls, tls, headers, SystemRandom()), timeout, "quorum")
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    outcome = "the output is incomplete" if output is None else f"{output} was not written"
    try:
        with nullcontext(sys.stdout.buffer) if output is None else _complete_file(output, force) as stream:
            count = asyncio.run(_write_lines(sender, classes, stream))
    except BrokenPipeError:
        raise  # click exits quietly, as for `quorate export | head`
    except (QuorateError, OSError) as error:
        error_type = UnavailableError if isinstance(error, Unavailable) else CliError
        raise error_type(f"the export failed, and {outcome}: {error}") from error
    echo(f"exported {format_count(count, 'object')}", err=True)


async def _write_lines(sender: RequestSender, classes: Sequence[str], stream: IO[bytes]) -> int:
    from quorate.client.objects.export import export_pages

    count = 0
    try:
        with ProgressDisplay(sys.stderr) as progress:
            async with aclosing(export_pages(sender, classes)) as pages:
                async for name, lines in pages:
                    if stream.isatty():
                        progress.clear()
                        lines = [escape_controls(line.decode(), keep="\n").encode() for line in lines]
                    stream.writelines(lines)
                    stream.flush()
                    count += len(lines)
                    progress.update(lambda: f"exporting {name}: {count:,} objects so far")  # noqa: B023
    finally:
        await sender.close()
    return count


@contextmanager
def _complete_file(file: Path, force: bool) -> Iterator[IO[bytes]]:
    """Open a temporary file, which becomes `file` only if the block succeeds."""
    from quorate.storage.disk.fsync import sync, sync_directory

    if file.exists() and not file.is_file():
        raise CliError(f"{file} is not a regular file. Omit --output, and redirect the standard output instead.")
    if file.exists() and not force:
        raise CliError(f"{file} already exists. Choose another name, or overwrite it with --force.")
    file = file.resolve()
    descriptor, temporary = tempfile.mkstemp(".partial", f"{file.name}.", file.parent)
    try:
        with os.fdopen(descriptor, "wb") as stream:
            yield stream
            stream.flush()
            sync(descriptor)
        Path(temporary).replace(file)
        sync_directory(file.parent)
    finally:
        Path(temporary).unlink(missing_ok=True)
