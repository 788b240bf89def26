"""Lets the web console browse and delete znodes, inspect sessions, watches, locks and elections, and release locks.

Recipes are recognized by the names that kazoo, Curator and Quorate's own client give to their ephemeral sequential
znodes. The znode with the lowest sequence number holds the lock.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Mapping
from heapq import nsmallest
from itertools import islice, takewhile
from types import MappingProxyType
from typing import Final

from quorate.runtime.scheduler import Priority, Scheduler
from quorate.runtime.steps import STEP_ITEMS
from quorate.services.common.browse import (
    HOLDER_CHANGED,
    MAX_CLAIMS_PER_QUEUE,
    MAX_KEYS_PER_SESSION,
    MAX_SESSIONS,
    MAX_VALUE_BYTES,
    MAX_WAIT_QUEUES,
    PAGE_SIZE,
    ClaimView,
    KeyDetails,
    ListingEntry,
    ListingPage,
    SessionOverview,
    SessionView,
    WaitQueueView,
    WatchView,
    as_text,
)
from quorate.services.zookeeper.admin.delete import close_session, delete
from quorate.services.zookeeper.server.connection import Connection
from quorate.services.zookeeper.server.watches import WatchManager
from quorate.services.zookeeper.store.permissions import NO_IDENTITIES, Permission
from quorate.services.zookeeper.store.store import Store
from quorate.services.zookeeper.store.znode import Znode
from quorate.wire.zookeeper.protocol import STAT

MAX_SCANNED_EPHEMERALS: Final = 50_000
RECIPE_BY_MARKER: Final[Mapping[bytes, str]] = MappingProxyType(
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
"""Maps the text before the sequence number, as kazoo and Curator write it, to the kind of recipe."""
READ_LOCK_MARKERS: Final = (b"__rlock__", b"__READ__")
_CLAIM_PATH: Final = re.compile(rb"(.*)/[^/]*?(" + b"|".join(RECIPE_BY_MARKER) + rb")(\d{10})", re.DOTALL)


class ZnodeBrowser:
    """Shows znodes, locks, sessions and watches in the web console, and lets operators delete znodes or release locks.

    It implements `quorate.services.common.browse.DataBrowser`.
    """

    def __init__(
        self,
        store: Store,
        watches: WatchManager[Connection],
        create_connection: Callable[[], Connection],
        scheduler: Scheduler,
    ) -> None:
        self._scheduler = scheduler
        self._store = store
        self._watches = watches
        self._create_connection = create_connection

    # --- znodes ------------------------------------------------------------------------------

    async def entries(self, directory: bytes, start: bytes, search: bytes) -> ListingPage:
        """Return one page of children or search results. `directory` is a znode path with a trailing slash."""
        parent = directory.rstrip(b"/")
        names = await (self._search(parent, start, search) if search else self._list_children(parent, start))
        page = ListingPage([])
        for name in names[:PAGE_SIZE]:
            path = parent + b"/" + name
            znode = self._store.tree.get(path)
            if znode is not None:
                page.entries.append(ListingEntry(as_text(name), as_text(path), len(znode.children)))
        if len(names) > PAGE_SIZE:
            page.next = as_text(names[PAGE_SIZE])
        return page

    async def _list_children(self, parent: bytes, start: bytes) -> list[bytes]:
        """Return the first `PAGE_SIZE + 1` child names from `start` on, in sorted order."""
        znode = self._store.tree.get(parent)
        children = iter(() if znode is None else [*znode.children])
        smallest: list[bytes] = []
        while names := [*islice(children, STEP_ITEMS)]:
            smallest = nsmallest(PAGE_SIZE + 1, [*smallest, *(name for name in names if name >= start)])
            await self._scheduler.turn(Priority.BACKGROUND, self._store)
        return smallest

    async def _search(self, parent: bytes, start: bytes, search: bytes) -> list[bytes]:
        """Return the sorted relative paths below `parent` that contain `search`.

        The search stops once it has found more than a page.
        """
        matches: list[bytes] = []
        stack, scanned = [b""], 0
        while stack and len(matches) <= PAGE_SIZE:
            relative_path = stack.pop()
            znode = self._store.tree.get(parent + relative_path)
            for name, child in [] if znode is None else [*znode.children.items()]:
                scanned += 1
                path = relative_path + b"/" + name
                if search in path and path[1:] >= start:
                    matches.append(path[1:])
                if child.children:
                    stack.append(path)
                if scanned % STEP_ITEMS == 0:
                    await self._scheduler.turn(Priority.BACKGROUND, self._store)
        return sorted(matches)

    async def item(self, path: bytes, with_value: bool) -> KeyDetails | None:
        znode = self._store.tree.get(path)
        if znode is None:
            return None
        czxid, mzxid, created_ms, modified_ms, version, _, _, owner, _, num_children, _ = STAT.unpack(znode.stat)
        metadata: dict[str, int | str] = {
            "modified_ms": modified_ms,
            "created_ms": created_ms,
            "modified_zxid": f"{mzxid:x}",
            "created_zxid": f"{czxid:x}",
            "version": version,
            "children": num_children,
        }
        if owner:
            metadata["session"] = _format_session_id(owner)
        value = _data(znode)
        return KeyDetails(as_text(path), len(value), as_text(value[:MAX_VALUE_BYTES]) if with_value else None, metadata)

    async def delete(self, path: bytes) -> str | None:
        return await delete(self._create_connection, path)

    # --- locks and elections -----------------------------------------------------------------

    async def wait_queues(self) -> list[WaitQueueView]:
        claims_by_parent: dict[bytes, list[tuple[int, bytes, bytes]]] = {}
        """Parent path -> (sequence number, marker, path) of each claim."""
        scanned = 0
        for paths in [*self._store.tree.ephemerals.values()]:
            for path in islice([*paths], MAX_SCANNED_EPHEMERALS - scanned):
                scanned += 1
                if scanned % STEP_ITEMS == 0:
                    await self._scheduler.turn(Priority.BACKGROUND, self._store)
                if (match := _CLAIM_PATH.fullmatch(path)) is not None:
                    claims_by_parent.setdefault(match[1], []).append((int(match[3]), match[2], path))
        return [
            self._build_wait_queue(path, sorted(claims))
            for path, claims in islice(sorted(claims_by_parent.items()), MAX_WAIT_QUEUES)
        ]

    async def unlock(self, path: bytes, token: int) -> str | None:
        # The locks of kazoo and Curator do not watch their own znode. They only notice that their session has ended.
        owner = self._claim_owner(path, token)
        if not owner:
            return HOLDER_CHANGED
        return await close_session(
            self._create_connection, self._store, owner, lambda: self._claim_owner(path, token) == owner
        )

    def _claim_owner(self, path: bytes, token: int) -> int:
        """Return the session of the claim that was created at zxid `token`, or 0 if there is no such claim."""
        znode = self._store.tree.get(path)
        if znode is None or _CLAIM_PATH.fullmatch(path) is None:
            return 0
        zxid, _, _, _, _, _, _, owner, _, _, _ = STAT.unpack(znode.stat)
        return int(owner) if zxid == token else 0

    def _build_wait_queue(self, path: bytes, claims: list[tuple[int, bytes, bytes]]) -> WaitQueueView:
        markers = [marker for _, marker, _ in claims]
        kind = "rwlock" if any(marker in READ_LOCK_MARKERS for marker in markers) else RECIPE_BY_MARKER[markers[0]]
        holders = len(claims) if kind == "semaphore" else 1
        if kind == "rwlock":
            holders = max(sum(1 for _ in takewhile(lambda marker: marker in READ_LOCK_MARKERS, markers)), 1)
        listed_claims = []
        for _, _, claim_path in claims[:MAX_CLAIMS_PER_QUEUE]:
            if (znode := self._store.tree.get(claim_path)) is not None:
                zxid, _, created_ms, _, _, _, _, owner, _, _, _ = STAT.unpack(znode.stat)
                # Observers see this view too, so it shows only data that every ZooKeeper client may read.
                is_public = NO_IDENTITIES.allows(znode.acl, Permission.READ)
                description = as_text(_data(znode)[:200]) if is_public else ""
                listed_claims.append(
                    ClaimView(description, as_text(claim_path), zxid, _format_session_id(owner), created_ms)
                )
        return WaitQueueView(kind, as_text(path), as_text(path), listed_claims, holders, len(claims))

    # --- sessions and watches ----------------------------------------------------------------

    async def sessions(self) -> SessionOverview:
        sessions, ephemerals = self._store.sessions, self._store.tree.ephemerals
        listed = []
        for session in islice(sessions.values(), MAX_SESSIONS):
            paths = ephemerals.get(session.session_id, {})
            keys = [*map(as_text, sorted(islice(paths, MAX_KEYS_PER_SESSION)))]
            listed.append(
                SessionView(_format_session_id(session.session_id), session.timeout_ms, keys, len(paths), session.owner)
            )
        tables = self._watches.tables
        watcher_counts: Counter[bytes] = Counter()
        for table in tables:
            for path, watchers in islice(table.by_path.items(), MAX_SESSIONS):
                watcher_counts[path] += len(watchers)
        recursive = tables[-1].by_path
        watches = [
            WatchView(as_text(path), path in recursive, clients)
            for path, clients in watcher_counts.most_common(MAX_SESSIONS)
        ]
        return SessionOverview(listed, len(sessions), watches)


def _format_session_id(session: int) -> str:
    return f"0x{session & 0xFFFFFFFFFFFFFFFF:x}"


def _data(znode: Znode) -> bytes:
    return znode.data_buffer[4:]
