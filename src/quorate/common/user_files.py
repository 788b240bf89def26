"""Resolves the paths that people type, and reads their files up to a size limit.

Every failure is an `OSError` whose `filename` names the file and whose `strerror` gives the cause.
"""

from __future__ import annotations

import codecs
import errno
import io
import os
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final

MAX_TEXT_BYTES: Final = 16 << 20
"""The default limit, for configuration, credentials, certificates and source code."""
MAX_LINE_BYTES: Final = 64 << 20


def expand_home(path: str | os.PathLike[str], directory: str | os.PathLike[str] = "") -> str:
    """Replace a leading `~` or `~USER` with that home directory, as a shell does.

    Args:
        path: The path as it was typed.
        directory: The base of relative paths. Defaults to the working directory.

    Raises:
        OSError: The home directory is unknown, or `path` also exists with a literal `~`. That may be a node's data,
            and the node must not start empty in another place.
    """
    text = os.fspath(path)
    expanded = os.path.expanduser(text)
    if expanded == text:
        if text.startswith("~") and (text == "~" or "/" in text) and not os.path.lexists(Path(directory, text)):
            raise OSError(errno.ENOENT, "the home directory is unknown: give an absolute path", text)
    elif os.path.lexists(literal := Path(directory, text).absolute()):
        advice = f"it means {expanded}, but {literal} exists: move that there, or give one of the two absolute paths"
        raise OSError(errno.EEXIST, advice, text)
    return expanded


def absolute_path(path: str | os.PathLike[str], directory: str | os.PathLike[str] = "") -> Path:
    """Return the result of `expand_home` as an absolute path."""
    return Path(directory, expand_home(path, directory)).absolute()


def read_bytes(source: Path | IO[bytes], max_bytes: int = MAX_TEXT_BYTES) -> bytes:
    """Return the exact content of a file or a stream, or raise `OSError` if it has more than `max_bytes`."""
    if isinstance(source, Path):
        with source.open("rb") as stream:
            return read_bytes(stream, max_bytes)
    content = bytearray()
    # A single read would allocate the whole limit. On a terminal, a short read is the end of the input.
    while len(content) <= max_bytes:
        content += (chunk := source.read(io.DEFAULT_BUFFER_SIZE))
        if len(chunk) < io.DEFAULT_BUFFER_SIZE:
            break
    if len(content) > max_bytes:
        raise _too_large(source, "it", max_bytes)
    return bytes(content)


def read_text(source: Path | IO[bytes], max_bytes: int = MAX_TEXT_BYTES) -> str:
    """Return UTF-8 text without its byte order mark and with `\\n` as the end of each line. Raises `OSError`."""
    content = read_bytes(source, max_bytes)
    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise _not_utf8(source, error.object.count(b"\n", 0, error.start) + 1) from None
    if "\0" in text:  # UTF-16 without a byte order mark can be valid UTF-8.
        raise _not_utf8(source, text.count("\n", 0, text.index("\0")) + 1)
    return io.StringIO(text, newline=None).read()


def read_lines(stream: IO[bytes], max_bytes: int | None = None) -> Iterator[bytes]:
    """Yield the lines of UTF-8 text without byte order marks. The caller decodes each, and reports an invalid one.

    Raises:
        OSError: A line exceeds `MAX_LINE_BYTES`, the stream exceeds `max_bytes`, or it does not start like UTF-8.
    """
    total_bytes = 0
    for number, line in enumerate(iter(lambda: stream.readline(MAX_LINE_BYTES + 1), b""), 1):
        total_bytes += len(line)
        if len(line) > MAX_LINE_BYTES:
            raise _too_large(stream, f"line {number}", MAX_LINE_BYTES)
        if max_bytes is not None and total_bytes > max_bytes:
            raise _too_large(stream, "it", max_bytes)
        if number == 1 and b"\0" in line:
            raise _not_utf8(stream, number)
        yield line.removeprefix(codecs.BOM_UTF8)  # Each of several concatenated files may have one.


def _too_large(source: IO[bytes], subject: str, max_bytes: int) -> OSError:
    return OSError(errno.EFBIG, f"{subject} is larger than the limit of {max_bytes >> 20} MiB", _name_of(source))


def _not_utf8(source: Path | IO[bytes], line: int) -> OSError:
    return OSError(errno.EILSEQ, f"line {line} is not valid UTF-8 text: save the file as UTF-8", _name_of(source))


def _name_of(source: Path | IO[bytes]) -> str:
    name = str(source if isinstance(source, Path) else getattr(source, "name", "<stdin>"))
    return "standard input" if name == "<stdin>" else name
