"""Which formats this release reads and writes, and how it refuses another one.

A *format* is one number for all that nodes write to their folders, put into the replicated logs, and say to each other.
A release that changes any of it has a new newest format, and still reads and writes the one before: so two neighbouring
releases can run together.  They use the older format until every member reads the newer one (docs/upgrades.md).

What lies in a folder has numbers of its own beside it, file by file, which say how to read it.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from quorate._version import __version__

OLDEST: Final = 3
NEWEST: Final = 4
"""docs/upgrades.md lists what each format adds."""

FIRST: Final = 3
"""Of entries, snapshots and peers that do not say it."""


class UnknownFormat(Exception):
    """Something intact has a format that this release does not read.  It is no damage: nothing may be changed."""


def check(what: str, found: int, *known: int) -> None:
    """Raises UnknownFormat that says what to do, unless the format of `what` is a known one."""
    if found not in known:
        listed = (
            f"format {known[0]}" if len(known) == 1 else f"formats {', '.join(map(str, known[:-1]))} and {known[-1]}"
        )
        raise UnknownFormat(
            f"{what} has format {found}, and Quorate {__version__} reads {listed}. Nothing was changed: use "
            f"{'the newer release again' if found > max(known) else 'an older release first'} (docs/upgrades.md)"
        )


def undecodable(what: str, why: object) -> UnknownFormat:
    """Return the error for data that has valid checksums but does not decode."""
    return UnknownFormat(
        f"{what} has valid checksums, but Quorate {__version__} cannot decode it ({why}). It was probably written by "
        "another release. Nothing was changed: use the release that wrote it (docs/upgrades.md)"
    )


def check_item(what: str, data: bytes, place: int, *known: int) -> None:
    """`check` the number at a place of a MessagePack array, whatever else the array holds in another format.

    Bytes that have no number there are left to whoever reads all of them.
    """
    try:
        found = msgspec.msgpack.decode(data, type=list[Any])[place]
    except (msgspec.DecodeError, UnicodeDecodeError, IndexError):
        return
    if type(found) is int:
        check(what, found, *known)
