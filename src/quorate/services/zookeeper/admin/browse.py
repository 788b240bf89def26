"""znodes, sessions and watches, and the locks and elections that clients make of them, for people to see.

Recipes are known by the names of their znodes, which are ephemeral and numbered: those of kazoo, Curator and Quorate's
own client.  Who has the lowest number has the lock.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Callable, Mapping
from heapq import nsmallest
from itertools import islice, takewhile
from types import MappingProxyType
from typing import Final

from quorate.services.common.browse import (
    HOLDER_CHANGED,
    MAX_KEYS,
    MAX_LINES,
    MAX_PLACES,
    MAX_SESSIONS,
    MAX_VALUE_BYTES,
    PAGE,
    Entries,
    Entry,
    Item,
    Line,
    Place,
    Session,
    Sessions,
    Watch,
    as_text,
)
from quorate.services.zookeeper.admin.delete import close_session, delete
from quorate.services.zookeeper.server.connection import Connection
from quorate.services.zookeeper.server.watches import Watches
from quorate.services.zookeeper.store.store import Store
from quorate.services.zookeeper.store.znode import Znode
from quorate.wire.zookeeper.protocol import STAT

NAMES_AT_ONCE: Final = 2_000
MAX_CLAIMS: Final = 50_000
KINDS: Final[Mapping[bytes, str]] = MappingProxyType(
    {
        b"__lock__": "lock",
        b"lock-": "lock",
        b"latch-": "election",
        b"__rlock__": "rwlock",
        b"__READ__": "rwlock",
        b"__WRIT__": "rwlock",
        b"lease-": "semaphore",
    }
)
"""What stands before the number -> what it is: kazoo's names, and Curator's."""
READERS: Final = (b"__rlock__", b"__READ__")
_CLAIM: Final = re.compile(rb"(.*)/[^/]*?(" + b"|".join(KINDS) + rb")(\d{10})", re.DOTALL)


class ZnodeShowcase:
    """`quorate.services.common.browse.Showcase`."""

    def __init__(self, store: Store, watches: Watches[Connection], create_connection: Callable[[], Connection]) -> None:
        self._store = store
        self._watches = watches
        self._create_connection = create_connection

    # --- znodes ------------------------------------------------------------------------------

    async def entries(self, folder: bytes, start: bytes, search: bytes) -> Entries:
        """A folder is the path of a znode with a slash behind it."""
        parent = folder.rstrip(b"/")
        names = await (self._search(parent, start, search) if search else self._children(parent, start))
        found = Entries([])
        for name in names[:PAGE]:
            path = parent + b"/" + name
            znode = self._store.tree.get(path)
            if znode is not None:
                found.entries.append(Entry(as_text(name), as_text(path), len(znode.children)))
        if len(names) > PAGE:
            found.next = as_text(names[PAGE])
        return found

    async def _children(self, parent: bytes, start: bytes) -> list[bytes]:
        """The first names from `start` on, and one more than a page has."""
        znode = self._store.tree.get(parent)
        children = iter(() if znode is None else [*znode.children])
        best: list[bytes] = []
        while names := [*islice(children, NAMES_AT_ONCE)]:
            best = nsmallest(PAGE + 1, [*best, *(name for name in names if name >= start)])
            await asyncio.sleep(0)
        return best

    async def _search(self, parent: bytes, start: bytes, search: bytes) -> list[bytes]:
        """Paths below the parent, in an order of their own."""
        found: list[bytes] = []
        waiting, looked_at = [b""], 0
        while waiting and len(found) <= PAGE:
            below = waiting.pop()
            znode = self._store.tree.get(parent + below)
            for name, child in [] if znode is None else [*znode.children.items()]:
                looked_at += 1
                path = below + b"/" + name
                if search in path and path[1:] >= start:
                    found.append(path[1:])
                if child.children:
                    waiting.append(path)
                if looked_at % NAMES_AT_ONCE == 0:
                    await asyncio.sleep(0)
        return sorted(found)

    async def item(self, path: bytes, with_value: bool) -> Item | None:
        znode = self._store.tree.get(path)
        if znode is None:
            return None
        created, modified, created_ms, modified_ms, version, _, _, owner, _, count, _ = STAT.unpack(znode.stat)
        facts: dict[str, int | str] = {
            "modified_ms": modified_ms,
            "created_ms": created_ms,
            "modified_zxid": f"{modified:x}",
            "created_zxid": f"{created:x}",
            "version": version,
            "children": count,
        }
        if owner:
            facts["session"] = _id(owner)
        value = _data(znode)
        return Item(as_text(path), len(value), as_text(value[:MAX_VALUE_BYTES]) if with_value else None, facts)

    async def delete(self, path: bytes) -> str | None:
        return await delete(self._create_connection, path)

    # --- locks and elections -----------------------------------------------------------------

    async def lines(self) -> list[Line]:
        lines: dict[bytes, list[tuple[int, bytes, bytes]]] = {}
        """Path -> (number, mark, path of the claim)."""
        looked_at = 0
        for paths in [*self._store.tree.ephemerals.values()]:
            for path in islice([*paths], MAX_CLAIMS - looked_at):
                looked_at += 1
                if looked_at % NAMES_AT_ONCE == 0:
                    await asyncio.sleep(0)
                if (found := _CLAIM.fullmatch(path)) is not None:
                    lines.setdefault(found[1], []).append((int(found[3]), found[2], path))
        return [self._line(path, sorted(claims)) for path, claims in islice(sorted(lines.items()), MAX_LINES)]

    async def unlock(self, path: bytes, token: int) -> str | None:
        # kazoo's and Curator's locks do not watch their own znode.  They only notice the end of their session.
        owner = self._owner(path, token)
        if not owner:
            return HOLDER_CHANGED
        return await close_session(
            self._create_connection, self._store, owner, lambda: self._owner(path, token) == owner
        )

    def _owner(self, path: bytes, token: int) -> int:
        """Return the session of the claim that was created at zxid `token`, or 0 if there is no such claim."""
        znode = self._store.tree.get(path)
        if znode is None or _CLAIM.fullmatch(path) is None:
            return 0
        zxid, _, _, _, _, _, _, owner, _, _, _ = STAT.unpack(znode.stat)
        return int(owner) if zxid == token else 0

    def _line(self, path: bytes, claims: list[tuple[int, bytes, bytes]]) -> Line:
        marks = [mark for _, mark, _ in claims]
        kind = "rwlock" if any(mark in READERS for mark in marks) else KINDS[marks[0]]
        holders = len(claims) if kind == "semaphore" else 1
        if kind == "rwlock":
            holders = max(sum(1 for _ in takewhile(lambda mark: mark in READERS, marks)), 1)
        places = []
        for _, _, claim in claims[:MAX_PLACES]:
            if (znode := self._store.tree.get(claim)) is not None:
                zxid, _, created_ms, _, _, _, _, owner, _, _, _ = STAT.unpack(znode.stat)
                who = as_text(_data(znode)[:200])
                places.append(Place(who, as_text(claim), zxid, _id(owner), created_ms))
        return Line(kind, as_text(path), as_text(path), places, holders, len(claims))

    # --- sessions and watches ----------------------------------------------------------------

    async def sessions(self) -> Sessions:
        sessions, ephemerals = self._store.sessions, self._store.tree.ephemerals
        shown = []
        for session in islice(sessions.values(), MAX_SESSIONS):
            paths = ephemerals.get(session.session_id, {})
            some = [*map(as_text, sorted(islice(paths, MAX_KEYS)))]
            shown.append(Session(_id(session.session_id), session.timeout_ms, some, len(paths), session.owner))
        tables = self._watches.tables
        watched: Counter[bytes] = Counter()
        for table in tables:
            for path, watchers in islice(table.by_path.items(), MAX_SESSIONS):
                watched[path] += len(watchers)
        recursive = tables[-1].by_path
        watches = [
            Watch(as_text(path), path in recursive, clients) for path, clients in watched.most_common(MAX_SESSIONS)
        ]
        return Sessions(shown, len(sessions), watches)


def _id(session: int) -> str:
    return f"0x{session & 0xFFFFFFFFFFFFFFFF:x}"


def _data(znode: Znode) -> bytes:
    return znode.data_buffer[4:]
