"""etcd's keys, leases and watches, and the locks and queues that clients make of them, for people to see.

Quorate's own recipes have their keys under `quorate/`.  All other locks and elections are those of Go's `concurrency`
package, which `etcdctl lock` and the server's own calls use too: a key for each claim, of the form NAME/LEASE.  An
election's claims have values, and a lock's have none.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Callable, Mapping
from itertools import islice, takewhile
from types import MappingProxyType
from typing import Final
from urllib.parse import unquote_to_bytes

from quorate.services.common.browse import (
    HOLDER_CHANGED,
    MAX_FORMER_BYTES,
    MAX_KEYS,
    MAX_LINES,
    MAX_PLACES,
    MAX_SESSIONS,
    MAX_VALUE_BYTES,
    PAGE,
    Entries,
    Entry,
    Former,
    Item,
    Line,
    Place,
    Session,
    Sessions,
    Watch,
    as_text,
)
from quorate.services.etcd.mvcc.key_value import Version
from quorate.services.etcd.mvcc.lease_table import Lease
from quorate.services.etcd.pipeline.proposer import Proposal
from quorate.services.etcd.rpc.revision_times import RevisionTimes
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.lazy_response import Branch
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.store import Compacted, Store
from quorate.services.etcd.watch import Watching
from quorate.services.etcd.watch.range_index import SINGLE, prefix_end
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError

SEARCHED_AT_ONCE: Final = 2_000
"""Keys: less than half a millisecond."""
FOLDERS_AT_ONCE: Final = 20
MAX_CLAIMS: Final = 50_000
MAX_WATCHES: Final = 5_000
MAX_HISTORY: Final = 30
KINDS: Final[Mapping[bytes, str]] = MappingProxyType(
    {
        b"locks": "lock",
        b"elections": "election",
        b"rwlocks": "rwlock",
        b"semaphores": "semaphore",
        b"double-barriers": "barrier",
        b"services": "service",
        b"queues": "queue",
    }
)
"""quorate/KIND/NAME/..."""
QUEUES: Final = b"quorate/queues/"
QUEUE_PARTS: Final = ("waiting", "later", "taken", "dead")
_CLAIM: Final = re.compile(rb"(.*)/([0-9a-f]{1,16})", re.DOTALL)
"""NAME/LEASE."""


class _Change(Proposal):
    """A proposal of the console.  `done` receives its result or its error."""

    __slots__ = ("done",)

    def __init__(self, done: asyncio.Future[Result | EtcdError]) -> None:
        self.done = done

    def applied(self, result: Result) -> None:
        self._end(result.error or result)

    def failed(self, error: EtcdError) -> None:
        self._end(error)

    def _end(self, outcome: Result | EtcdError) -> None:
        if not self.done.done():
            self.done.set_result(outcome)


class EtcdShowcase:
    """`quorate.services.common.browse.Showcase`."""

    def __init__(
        self, store: Store, times: RevisionTimes, watching: Watching, propose: Callable[[bytes, Proposal], None]
    ) -> None:
        self._store = store
        self._times = times
        self._watching = watching
        self._propose = propose

    # --- keys --------------------------------------------------------------------------------

    async def entries(self, folder: bytes, start: bytes, search: bytes) -> Entries:
        end = _behind(folder)
        if search:
            return await self._search(folder, max(folder, start), end, search)
        store, found = self._store, Entries([])
        at: bytes | None = max(folder, start)
        while at is not None and (keys := store.keys(at, end, 1)):
            if len(found.entries) == PAGE:
                found.next = as_text(at)
                break
            key = keys[0]
            name, slash, _ = key[len(folder) :].partition(b"/")
            if slash:
                inner = folder + name + slash
                at = _behind(inner)
                count = store.count(inner, at)
                found.entries.append(Entry(as_text(name + slash), as_text(inner), count, has_value=False))
                if len(found.entries) % FOLDERS_AT_ONCE == 0:
                    await asyncio.sleep(0)
            else:
                at = key + b"\0"
                found.entries.append(Entry(as_text(name), as_text(key)))
        return found

    async def _search(self, folder: bytes, at: bytes, end: bytes | None, search: bytes) -> Entries:
        found = Entries([])
        while keys := self._store.keys(at, end, SEARCHED_AT_ONCE):
            for key in keys:
                if search in key[len(folder) :]:
                    if len(found.entries) == PAGE:
                        found.next = as_text(key)
                        return found
                    found.entries.append(Entry(as_text(key[len(folder) :]), as_text(key)))
            at = keys[-1] + b"\0"
            await asyncio.sleep(0)
        return found

    async def item(self, path: bytes, with_value: bool) -> Item | None:
        history = self._history(path)
        if not history:
            return None
        latest = history[0]
        facts: dict[str, int | str] = {
            "modified_ms": self._times.at_ms(latest.mod_revision),
            "created_ms": self._times.at_ms(latest.create_revision),
            "revision": latest.mod_revision,
            "created_revision": latest.create_revision,
            "version": latest.version,
        }
        if latest.lease:
            facts["lease"] = f"{latest.lease:x}"
        value = as_text(latest.value[:MAX_VALUE_BYTES]) if with_value else None
        formers = [self._former(version, with_value) for version in history]
        return Item(as_text(path), len(latest.value), value, facts, formers)

    def _history(self, key: bytes) -> list[Version]:
        """The newest first, back to its creation or the last compaction."""
        found: list[Version] = []
        revision = self._store.revision
        while len(found) < MAX_HISTORY:
            try:
                version = self._store.at(key, revision)
            except Compacted:
                break
            if version is None:
                break
            found.append(version)
            revision = version.mod_revision - 1
        return found

    def _former(self, version: Version, with_value: bool) -> Former:
        value = as_text(version.value[:MAX_FORMER_BYTES]) if with_value else None
        return Former(version.mod_revision, self._times.at_ms(version.mod_revision), len(version.value), value)

    async def delete(self, path: bytes) -> str | None:
        outcome = await self._change(commands.DELETE_RANGE + pb.DeleteRangeRequest(key=path).SerializeToString())
        return outcome.message if isinstance(outcome, EtcdError) else None

    async def _change(self, command: bytes) -> Result | EtcdError:
        done: asyncio.Future[Result | EtcdError] = asyncio.get_running_loop().create_future()
        self._propose(command, _Change(done))
        return await done

    # --- locks, elections, queues ------------------------------------------------------------

    async def lines(self) -> list[Line]:
        claims: dict[tuple[str, bytes, bytes], list[Version]] = {}
        looked_at = 0
        for lease in [*self._store.leases.values()]:
            for key in islice([*lease.keys], MAX_CLAIMS - looked_at):
                looked_at += 1
                if looked_at % SEARCHED_AT_ONCE == 0:
                    await asyncio.sleep(0)
                version = self._store.at(key, self._store.revision)
                if version is not None and (line := _line_of(version)) is not None:
                    claims.setdefault(line, []).append(version)
        lines = [self._line(*line, of) for line, of in islice(sorted(claims.items()), MAX_LINES)]
        return lines + self._queues({line.path for line in lines})

    async def unlock(self, path: bytes, token: int) -> str | None:
        claim = self._store.at(path, self._store.revision)
        if claim is None or claim.create_revision != token or not claim.lease or _line_of(claim) is None:
            return HOLDER_CHANGED
        # Quorate's clients watch their key, and share one lease among their locks.  A holder that uses etcd's own
        # recipe only notices the end of its lease.
        watches_key = not path.endswith(b"/%x" % claim.lease)
        # This node may lag, so the token is compared again in the log.
        request = pb.TxnRequest(
            compare=[pb.Compare(key=path, target=pb.Compare.CREATE, result=pb.Compare.EQUAL, create_revision=token)],
            success=[pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=path))] if watches_key else [],
        )
        outcome = await self._change(commands.TXN + request.SerializeToString())
        if isinstance(outcome, Result):
            assert outcome.answer is not None and isinstance(outcome.answer.content, Branch)
            if not outcome.answer.content.succeeded:
                return HOLDER_CHANGED
            if not watches_key:
                outcome = await self._change(commands.REVOKE + commands.REVOKE_BODY.pack(claim.lease))
        return outcome.message if isinstance(outcome, EtcdError) else None

    def _line(self, kind: str, name: bytes, path: bytes, claims: list[Version]) -> Line:
        claims.sort(key=lambda claim: claim.create_revision)
        places = [
            Place(
                as_text(claim.value[:200]),
                as_text(claim.key),
                claim.create_revision,
                f"{claim.lease:x}",
                self._times.at_ms(claim.create_revision),
            )
            for claim in claims[:MAX_PLACES]
        ]
        counts = self._counts(path) if kind == "queue" else {}
        return Line(kind, as_text(name), as_text(path), places, _holders(kind, path, claims), len(claims), counts)

    def _queues(self, known: set[str]) -> list[Line]:
        """Those for which nobody waits."""
        found: list[Line] = []
        at, end = QUEUES, _behind(QUEUES)
        while len(found) < MAX_LINES and (keys := self._store.keys(at, end, 1)):
            name, _, _ = keys[0][len(QUEUES) :].partition(b"/")
            path = QUEUES + name + b"/"
            at = path[:-1] + b"0"
            if as_text(path) not in known:
                found.append(self._line("queue", unquote_to_bytes(name), path, []))
        return found

    def _counts(self, path: bytes) -> dict[str, int]:
        folders = {part: path + part.encode() + b"/" for part in QUEUE_PARTS}
        return {part: self._store.count(folder, _behind(folder)) for part, folder in folders.items()}

    # --- leases and watches ------------------------------------------------------------------

    async def sessions(self) -> Sessions:
        leases = self._store.leases
        shown = [
            Session(f"{lease.lease_id:x}", lease.ttl_s * 1000, [*map(as_text, sorted(keys)[:MAX_KEYS])], len(keys))
            for lease in islice(leases.values(), MAX_SESSIONS)
            for keys in [_told_keys(lease)]
        ]
        watched = Counter((watch.subject.key, watch.subject.end) for watch in self._watching.some(MAX_WATCHES))
        watches = [
            Watch(as_text(key), end != SINGLE, clients) for (key, end), clients in watched.most_common(MAX_SESSIONS)
        ]
        return Sessions(shown, len(leases), watches)


def _told_keys(lease: Lease) -> list[bytes]:
    """Without those by which Quorate's clients do things once."""
    return [key for key in islice([*lease.keys], MAX_CLAIMS) if not key.startswith(b"quorate/sessions/")]


def _behind(folder: bytes) -> bytes | None:
    """The first key behind all that begin so; None where there is none."""
    return prefix_end(folder) if folder.rstrip(b"\xff") else None


def _line_of(claim: Version) -> tuple[str, bytes, bytes] | None:
    """(kind, name, what its keys begin with) of the line in which this stands; None if it is something else."""
    parts = claim.key.split(b"/", 3)
    if parts[0] == b"quorate" and len(parts) == 4:
        kind = KINDS.get(parts[1])
        return None if kind is None else (kind, unquote_to_bytes(parts[2]), b"/".join(parts[:3]) + b"/")
    found = _CLAIM.fullmatch(claim.key)
    if found is None or int(found[2], 16) != claim.lease:
        return None
    return "election" if claim.value else "lock", found[1], found[1] + b"/"


def _holders(kind: str, path: bytes, claims: list[Version]) -> int:
    match kind:
        case "lock" | "election":
            return 1
        case "rwlock":
            return max(sum(1 for _ in takewhile(lambda claim: claim.key.startswith(path + b"read."), claims)), 1)
        case "queue":
            return 0
    # How many a semaphore lets in is known by its clients alone.
    return len(claims)
