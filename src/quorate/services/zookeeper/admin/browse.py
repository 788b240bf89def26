"""Lets the web console browse and change znodes, inspect sessions, watches, locks and elections, and release locks.

Recipes are recognized by the names that kazoo, Curator and Quorate's own client give to their ephemeral sequential
znodes. The znode with the lowest sequence number holds the lock.

The waiters of a semaphore queue up in an internal lock, whose holder is only the next to get a lease. kazoo keeps the
leases under PATH and that lock under PATH-__lock__. Curator uses PATH/leases and PATH/locks.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Mapping
from heapq import nsmallest
from itertools import islice, takewhile
from types import MappingProxyType
from typing import Final

from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.common.runtime.steps import STEP_ITEMS
from quorate.net.wire.zookeeper.jute import JuteReader
from quorate.net.wire.zookeeper.protocol import STAT, read_stat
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
from quorate.services.zookeeper.admin.changes import close_session, create, delete, update
from quorate.services.zookeeper.server.connection import Connection
from quorate.services.zookeeper.server.watches import WatchManager
from quorate.services.zookeeper.store.session import NO_OWNER
from quorate.services.zookeeper.store.store import ZooKeeperStore
from quorate.services.zookeeper.store.znode import CZXID_INDEX, Znode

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
LEASE_MARKER: Final = b"lease-"
KAZOO_LOCK_SUFFIX: Final = b"-__lock__"
_CLAIM_PATH: Final = re.compile(rb"(.*)/[^/]*?(" + b"|".join(RECIPE_BY_MARKER) + rb")(\d{10})", re.DOTALL)


class ZnodeBrowser:
    """Shows znodes, locks, sessions and watches in the web console, and lets operators change znodes or release locks.

    It implements `DataBrowser` and `KeyEditor`.
    """

    def __init__(
        self,
        store: ZooKeeperStore,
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
        """Return the first `PAGE_SIZE + 1` relative paths from `start` on that contain `search`, in sorted order."""
        matches: list[bytes] = []
        stack, scanned = [b""], 0
        while stack:
            relative_path = stack.pop()
            znode = self._store.tree.get(parent + relative_path)
            if znode is None:
                continue
            for name, child in [*znode.children.items()]:
                scanned += 1
                path = relative_path + b"/" + name
                if search in path and path[1:] >= start:
                    matches.append(path[1:])
                if child.children:
                    stack.append(path)
                if scanned % STEP_ITEMS == 0:
                    # Children are not sorted, so any znode that is still to come may belong on this page.
                    matches = nsmallest(PAGE_SIZE + 1, matches)
                    await self._scheduler.turn(Priority.BACKGROUND, self._store)
        return nsmallest(PAGE_SIZE + 1, matches)

    async def item(self, path: bytes) -> KeyDetails | None:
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
        shown_value = as_text(value[:MAX_VALUE_BYTES])
        return KeyDetails(as_text(path), len(value), shown_value, metadata, revision=str(mzxid))

    async def delete(self, path: bytes, revision: int) -> str | None:
        return await delete(self._create_connection, self._store, path, revision)

    async def create(self, path: bytes, value: bytes) -> str | None:
        return await create(self._create_connection, self._store, path, value)

    async def update(self, path: bytes, value: bytes, revision: int) -> str | None:
        return await update(self._create_connection, path, value, revision)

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
                elif self._is_kazoo_lease(path) and (lease := self._store.tree.get(path)) is not None:
                    # These leases have no sequence numbers, so the zxid of their creation orders them.
                    zxid = STAT.unpack(lease.stat)[CZXID_INDEX]
                    claims_by_parent.setdefault(path.rpartition(b"/")[0], []).append((zxid, LEASE_MARKER, path))
        waiters: dict[bytes, list[bytes]] = {}
        """The path of a semaphore's leases -> the claims of its internal lock."""
        for path in [*claims_by_parent]:
            if (leases_path := self._leases_path(path)) is not None:
                waiters[leases_path] = [claim_path for _, _, claim_path in sorted(claims_by_parent.pop(path))]
        return [
            self._build_wait_queue(path, sorted(claims_by_parent.get(path, ())), waiters.get(path, []))
            for path in sorted({*claims_by_parent, *waiters})[:MAX_WAIT_QUEUES]
        ]

    def _is_kazoo_lease(self, path: bytes) -> bool:
        return self._store.tree.get(path.rpartition(b"/")[0] + KAZOO_LOCK_SUFFIX) is not None

    def _leases_path(self, lock_path: bytes) -> bytes | None:
        """Return the parent of a semaphore's leases if `lock_path` is its internal lock, otherwise None."""
        for lock_suffix, leases_suffix in ((KAZOO_LOCK_SUFFIX, b""), (b"/locks", b"/leases")):
            path = lock_path.removesuffix(lock_suffix) + leases_suffix
            if lock_path.endswith(lock_suffix) and self._store.tree.get(path) is not None:
                return path
        return None

    def _is_pending_lease(self, lease_path: bytes, lock_claim_path: bytes) -> bool:
        """Return whether the holder of Curator's internal lock created this lease, and still waits for its grant."""
        lease, claim = self._store.tree.get(lease_path), self._store.tree.get(lock_claim_path)
        if lease is None or claim is None or _CLAIM_PATH.fullmatch(lease_path) is None:
            return False
        lease_stat, claim_stat = read_stat(JuteReader(lease.stat)), read_stat(JuteReader(claim.stat))
        return lease_stat.ephemeral_owner == claim_stat.ephemeral_owner and lease_stat.czxid > claim_stat.czxid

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
        if znode is None or (_CLAIM_PATH.fullmatch(path) is None and not self._is_kazoo_lease(path)):
            return 0
        zxid, _, _, _, _, _, _, owner, _, _, _ = STAT.unpack(znode.stat)
        return int(owner) if zxid == token else 0

    def _build_wait_queue(
        self, path: bytes, claims: list[tuple[int, bytes, bytes]], semaphore_waiters: list[bytes]
    ) -> WaitQueueView:
        markers, paths = [marker for _, marker, _ in claims], [claim_path for _, _, claim_path in claims]
        if semaphore_waiters or markers[0] == LEASE_MARKER:
            if paths and semaphore_waiters and self._is_pending_lease(paths[-1], semaphore_waiters[0]):
                paths.pop()
            kind, holders = "semaphore", len(paths)
            paths += semaphore_waiters
        elif any(marker in READ_LOCK_MARKERS for marker in markers):
            kind = "rwlock"
            holders = max(sum(1 for _ in takewhile(lambda marker: marker in READ_LOCK_MARKERS, markers)), 1)
        else:
            kind, holders = RECIPE_BY_MARKER[markers[0]], 1
        listed_claims = []
        for claim_path in paths[:MAX_CLAIMS_PER_QUEUE]:
            if (znode := self._store.tree.get(claim_path)) is not None:
                zxid, _, created_ms, _, _, _, _, owner, _, _, _ = STAT.unpack(znode.stat)
                description = as_text(_owner_name(znode))
                listed_claims.append(
                    ClaimView(description, as_text(claim_path), zxid, _format_session_id(owner), created_ms)
                )
        return WaitQueueView(kind, as_text(path), as_text(path), listed_claims, holders, len(paths))

    # --- sessions and watches ----------------------------------------------------------------

    async def sessions(self) -> SessionOverview:
        sessions, ephemerals = self._store.sessions, self._store.tree.ephemerals
        listed = []
        for session in islice(sessions.values(), MAX_SESSIONS):
            paths = ephemerals.get(session.session_id, {})
            keys = [*map(as_text, sorted(islice(paths, MAX_KEYS_PER_SESSION)))]
            node = None if session.owner == NO_OWNER else session.owner
            listed.append(
                SessionView(_format_session_id(session.session_id), session.timeout_ms, keys, len(paths), node)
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


def _owner_name(claim: Znode) -> bytes:
    """Return the owner in a claim's data. A waiter for kazoo's semaphore stores the `repr` of its name."""
    name = _data(claim)[:200]
    return name[2:-1] if name.startswith(b"b'") and name.endswith(b"'") else name


def _data(znode: Znode) -> bytes:
    return znode.data_buffer[4:]
