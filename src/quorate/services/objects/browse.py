"""Objects by class and key, for people to see."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final, Protocol

from quorate.objects.protocol.messages import Catalogue, ObjectName
from quorate.services.api import Freshness, Level
from quorate.services.common.browse import MAX_VALUE_BYTES, PAGE, Entries, Entry, Item, Line, Sessions, as_text
from quorate.services.objects.execution.result import Outcome, Page
from quorate.services.objects.store.commands import object_key
from quorate.services.objects.store.table import Row

AS_IT_IS: Final = Freshness(Level.EVENTUAL)
SEARCHED_AT_ONCE: Final = 1_000


class ObjectAccess(Protocol):
    """The operations on objects that the console's browser needs.  `ObjectsDoor` implements them."""

    @property
    def catalogue(self) -> Catalogue | None:
        """The classes and transactions of the user's code, or None until the code is loaded."""
        ...

    def row(self, key: bytes) -> Row | None: ...

    def keys(self, start: bytes, limit: int) -> Sequence[bytes]: ...

    async def list(self, kind: str, after_key: str, limit: int, freshness: Freshness) -> Page: ...

    async def call(self, target: ObjectName, method: str, arguments: bytes, *, freshness: Freshness) -> Outcome: ...

    async def delete(self, target: ObjectName) -> Outcome: ...


class ObjectsShowcase:
    """`quorate.services.common.browse.Showcase`.  Classes are folders."""

    def __init__(self, door: ObjectAccess) -> None:
        self._door = door

    async def entries(self, folder: bytes, start: bytes, search: bytes) -> Entries:
        if search:
            return await self._search(search)
        if not folder:
            kinds = () if self._door.catalogue is None else self._door.catalogue.kinds
            return Entries([Entry(f"{kind}/", f"{kind}/", has_value=False) for kind in kinds])
        kind = folder.decode("utf-8", "replace").rstrip("/")
        page = await self._door.list(kind, start.decode("utf-8", "replace"), PAGE, AS_IT_IS)
        entries = [Entry(as_text(key.encode()), as_text(f"{kind}/{key}".encode())) for key in page.keys]
        return Entries(entries, entries[-1].name if page.has_more else "")

    async def _search(self, search: bytes) -> Entries:
        """The first ones of all classes."""
        found: list[Entry] = []
        start = b""
        while len(found) < PAGE and (keys := self._door.keys(start, SEARCHED_AT_ONCE)):
            paths = [as_text(path) for key in keys if search in (path := key.replace(b"\0", b"/", 1))]
            found += [Entry(path, path) for path in paths]
            start = keys[-1] + b"\0"
            await asyncio.sleep(0)
        return Entries(found[:PAGE])

    async def item(self, path: bytes, with_value: bool) -> Item | None:
        target = _name(path)
        row = self._door.row(object_key(target))
        if row is None:
            return None
        outcome = await self._door.call(target, "", b"{}", freshness=AS_IT_IS)
        value = as_text(outcome.answer[:MAX_VALUE_BYTES]) if with_value and outcome.problem is None else None
        return Item(as_text(path), len(row[1]), value, {"revision": row[0]})

    async def lines(self) -> list[Line]:
        return []

    async def unlock(self, path: bytes, token: int) -> str | None:
        return "objects have no locks"

    async def sessions(self) -> Sessions:
        return Sessions([], 0, [])

    async def delete(self, path: bytes) -> str | None:
        outcome = await self._door.delete(_name(path))
        return None if outcome.problem is None else outcome.problem.message


def _name(path: bytes) -> ObjectName:
    kind, _, key = path.decode("utf-8", "replace").partition("/")
    return ObjectName(kind, key)
