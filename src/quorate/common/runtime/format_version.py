"""Defines the format versions that this release reads and writes, and rejects data in any other format.

A *format* is a single version number that covers everything nodes write to their data directories, append to the
replicated logs, and send to each other. A release that changes any of these introduces a new newest format, and still
reads and writes the previous one. Two consecutive releases can therefore run in the same cluster. They use the older
format until every member can read the newer one (see docs/internals/formats.md).

Adopting a format rewrites no data. An idle group keeps its snapshot and its log entries through any number of upgrades,
so a release reads stored data of every format since `FIRST`. `quorate.conversion` converts older data to that format.

In addition, each file in a data directory has its own version number, which says how to read that file.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from quorate._version import __version__
from quorate.common.docs_links import docs_link

FIRST: Final = 26
"""The oldest format that the stores read, and that of every store that has applied no entry. It is never raised."""
OLDEST: Final = 26
"""The oldest format that a cluster can use while it has a node of this release."""
NEWEST: Final = 27
"""A released format never changes, and `OLDEST` is at most the previous release's `NEWEST`. Never reuse a number."""


class UnknownFormatError(Exception):
    """Data is intact but has a format version that this release of Quorate cannot read.

    This is not corruption, so the caller must not modify or quarantine the data.
    """


class UndecodableCommandError(ValueError):
    """A command is not one that this release writes. Skipping it would make the replica diverge."""


def readable() -> range:
    """Return the formats of the log entries, snapshots and backups that this release reads."""
    return range(FIRST, NEWEST + 1)


def runnable() -> range:
    """Return the formats of the clusters in which this release can run."""
    return range(OLDEST, NEWEST + 1)


def check(subject: str, version: int, *supported: int) -> None:
    """Check that `version` is one of the `supported` format versions.

    Args:
        subject: Names the data in the error message, for example by its path.
        version: The version found in the data.
        *supported: The versions that this release can read.

    Raises:
        UnknownFormatError: The version is not supported. The message tells the operator what to do.
    """
    if version not in supported:
        supported_text = (
            f"format {supported[0]}"
            if len(supported) == 1
            else f"formats {', '.join(map(str, supported[:-1]))} and {supported[-1]}"
        )
        advice = "use the newer release again" if version > max(supported) else "use the older release that wrote it"
        raise UnknownFormatError(
            f"{subject} has format {version}, but Quorate {__version__} reads {supported_text}. Nothing was changed: "
            f"{advice} ({docs_link('operations/upgrade.md')})"
        )


def undecodable_error(subject: str, reason: object) -> UnknownFormatError:
    """Return the error for data that has valid checksums but does not decode."""
    return UnknownFormatError(
        f"{subject} has valid checksums, but Quorate {__version__} cannot decode it ({reason}). It was probably "
        "written by another release. Nothing was changed: use the release that wrote it "
        f"({docs_link('operations/upgrade.md')})"
    )


def check_array_item(subject: str, data: bytes, index: int, *supported: int) -> None:
    """Check the format version at `index` of a MessagePack array, without interpreting the other items.

    The other items may differ between formats. If `data` has no integer at that index, this function does nothing and
    leaves the error to the code that decodes the whole array.
    """
    try:
        version = msgspec.msgpack.decode(data, type=list[Any])[index]
    except msgspec.DecodeError, IndexError:
        return
    if type(version) is int:
        check(subject, version, *supported)
