"""What a service shows people of its data, for the console.

Names and values are bytes, and JSON has only text.  So they are text with one character, from U+0000 to U+00FF, for
each byte (`as_text`, `as_bytes`); the page makes of it what people can read.

Everything is read from this node's store as it is, perhaps a moment old, and in pieces: nobody waits for a page.
"""

from __future__ import annotations

from typing import Final, Protocol

import msgspec

PAGE: Final = 100
"""Entries at a time."""
MAX_VALUE_BYTES: Final = 64 << 10
"""Of a value that is shown, and ..."""
MAX_FORMER_BYTES: Final = 4 << 10
"""... of one that it was."""
MAX_LINES: Final = 500
MAX_PLACES: Final = 50
MAX_SESSIONS: Final = 200
MAX_KEYS: Final = 20
"""Of a session."""

HOLDER_CHANGED: Final = "this client no longer holds it, so nothing was released"


class Entry(msgspec.Struct, omit_defaults=True):
    """A key, or a folder: what keys have in common up to a slash."""

    name: str
    path: str
    descendants: int = 0
    """Keys in it."""
    has_value: bool = True


class Entries(msgspec.Struct):
    entries: list[Entry]
    next: str = ""
    """Where the next ones begin; empty if these were the last."""


class Former(msgspec.Struct):
    """What a key was."""

    revision: int
    at_ms: int
    """Unix time; 0 if this node does not know it."""
    size_bytes: int
    value: str | None


class Item(msgspec.Struct):
    """A key with its value."""

    path: str
    size_bytes: int
    value: str | None
    """Its beginning, if it is long.  None: whoever asks may not see it."""
    metadata: dict[str, int | str]
    """Times end with `_ms`."""
    history: list[Former] = []
    """The newest first, with the present one."""


class Place(msgspec.Struct):
    """Somebody in a line."""

    owner: str
    """What he says of himself."""
    path: str
    token: int
    session: str
    since_ms: int = 0


class Line(msgspec.Struct):
    """A lock, election, semaphore, queue, ...: who has it, and who waits."""

    kind: str
    """lock, election, rwlock, semaphore, barrier, service, queue"""
    name: str
    path: str
    claims: list[Place]
    """The first ones, the oldest first."""
    holders: int
    """So many of them have it."""
    length: int
    """Of the whole line."""
    counts: dict[str, int] = {}
    """Of a queue: waiting, later, taken, dead."""


class Session(msgspec.Struct):
    """Somebody who is heard from, and what ends with him."""

    session: str
    timeout_ms: int
    keys: list[str]
    """The first ones."""
    count: int
    """Of all."""
    node: int | None = None
    """To which the client is connected, where that is known."""


class Watch(msgspec.Struct):
    """What clients of this node are told of."""

    path: str
    is_range: bool
    clients: int


class Sessions(msgspec.Struct):
    sessions: list[Session]
    count: int
    """Of all."""
    watches: list[Watch]


class Showcase(Protocol):
    """One service's, on one node."""

    async def entries(self, folder: bytes, start: bytes, search: bytes) -> Entries:
        """What is directly in a folder, or with `search` all keys below it whose names contain that."""
        ...

    async def item(self, path: bytes, with_value: bool) -> Item | None:
        """None where there is no such key."""
        ...

    async def lines(self) -> list[Line]: ...

    async def sessions(self) -> Sessions: ...

    async def delete(self, path: bytes) -> str | None:
        """One key.  Why not, if it was not deleted."""
        ...

    async def unlock(self, path: bytes, token: int) -> str | None:
        """Remove the claim at `path` if it still has this fencing token, in a way that its holder notices.

        Returns:
            None on success, otherwise the reason.
        """
        ...


def as_text(data: bytes) -> str:
    return data.decode("latin-1")


def as_bytes(text: str) -> bytes:
    """What is no such text is nobody's name."""
    return text.encode("latin-1", "replace")
