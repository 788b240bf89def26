"""Lets the web console browse and change etcd keys, inspect leases, watches and queues, and release locks.

Quorate's own recipes keep their keys under `quorate/`. All other locks and elections follow the layout of Go's
`concurrency` package, which `etcdctl lock` and the server's Lock and Election services also use. Each holder or waiter
has one key, its claim, of the form NAME/LEASE. The claims of an election have values, and those of a lock are empty.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections import Counter
from collections.abc import Callable, Mapping
from itertools import islice, takewhile
from types import MappingProxyType
from typing import Final, Literal
from urllib.parse import unquote_to_bytes

from quorate.common.runtime.random_source import RandomSource
from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.common.runtime.steps import STEP_ITEMS
from quorate.net.grpc.status import Code
from quorate.net.http1.messages import BadRequestError
from quorate.net.wire import job_records
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.queue_stats import FUNCTIONS, Reads, read_queue_roots, read_queue_stats
from quorate.services.common.browse import (
    DEAD_LETTERS_PER_PAGE,
    HOLDER_CHANGED,
    KEY_CHANGED,
    KEY_EXISTS,
    LETTER_CHANGED,
    MAX_CLAIMS_PER_QUEUE,
    MAX_KEYS_PER_SESSION,
    MAX_PAST_VALUE_BYTES,
    MAX_SESSIONS,
    MAX_VALUE_BYTES,
    MAX_WAIT_QUEUES,
    PAGE_SIZE,
    ChangeInDoubt,
    ClaimView,
    DeadLetterPage,
    DeadLetterView,
    KeyDetails,
    ListingEntry,
    ListingPage,
    PastVersion,
    SessionOverview,
    SessionView,
    WaitQueueView,
    WatchView,
    as_text,
)
from quorate.services.etcd.mvcc.key_value import KeyVersion
from quorate.services.etcd.mvcc.lease_table import Lease
from quorate.services.etcd.pipeline.proposer import Proposal
from quorate.services.etcd.pipeline.write_queue import REJECTION_ERRORS
from quorate.services.etcd.queue_metrics import serve_reads
from quorate.services.etcd.rpc.revision_times import RevisionTimes
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.lazy_response import TxnResult
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.store import CompactedError, EtcdStore
from quorate.services.etcd.watch import WatchManager
from quorate.services.etcd.watch.range_index import SINGLE_KEY, prefix_end

DIRECTORY_BATCH_SIZE: Final = 20
MAX_CLAIMS: Final = 50_000
MAX_WATCHES: Final = 5_000
MAX_HISTORY: Final = 30
RECIPE_TYPES: Final[Mapping[bytes, str]] = MappingProxyType(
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
"""Maps the second component of a `quorate/TYPE/NAME/...` key to the recipe type that the console displays."""
_CLAIM_KEY: Final = re.compile(rb"(.*)/([0-9a-f]{1,16})", re.DOTALL)
"""Matches NAME/LEASE, where LEASE is a lease ID in hexadecimal."""
_EXPIRING_JOB_KEY: Final = re.compile(rb"quorate/queues/[^/]+/(functions/)?(dedup|outcome)/")
"""Matches deduplication IDs and results. Their leases belong to no session, and so have no claims."""
_QUEUE_ROOT: Final = re.compile(rb"quorate/queues/[^/]+/")
_DEAD_LETTER_KEY: Final = re.compile(rb"(quorate/queues/[^/]+/)(functions/)?dead/")
_SEMAPHORE_LIMIT: Final = re.compile(rb"limit-(\d{1,18})\.")
"""Matches the start of the name of a semaphore's claim."""


class _ConsoleProposal(Proposal):
    """A write proposed from the console, which resolves a future with its result or error."""

    __slots__ = ("future",)

    def __init__(self, future: asyncio.Future[Result | EtcdError]) -> None:
        self.future = future

    def on_applied(self, result: Result) -> None:
        self._resolve(result.error or result)

    def on_failed(self, error: EtcdError) -> None:
        self._resolve(error)

    def _resolve(self, outcome: Result | EtcdError) -> None:
        if not self.future.done():
            self.future.set_result(outcome)


class EtcdBrowser:
    """Lets the web console list, search and change etcd keys, and inspect locks, queues and leases.

    Implements `DataBrowser`, `KeyEditor` and `QueueBrowser`. Reads use the local store and may be stale.
    """

    def __init__(
        self,
        store: EtcdStore,
        revision_times: RevisionTimes,
        watch_manager: WatchManager,
        propose: Callable[[bytes, Proposal], None],
        scheduler: Scheduler,
        wall_ms: Callable[[], int],
        random: RandomSource,
    ) -> None:
        self._random = random
        self._wall_ms = wall_ms
        self._scheduler = scheduler
        self._store = store
        self._revision_times = revision_times
        self._watch_manager = watch_manager
        self._propose = propose

    # --- keys --------------------------------------------------------------------------------

    async def entries(self, directory: bytes, start: bytes, search: bytes) -> ListingPage:
        end = _range_end(directory)
        if search:
            return await self._search(directory, max(directory, start), end, search)
        store, page = self._store, ListingPage([])
        cursor: bytes | None = max(directory, start)
        while cursor is not None and (keys := store.keys(cursor, end, 1)):
            if len(page.entries) == PAGE_SIZE:
                page.next = as_text(cursor)
                break
            key = keys[0]
            name, slash, _ = key[len(directory) :].partition(b"/")
            if slash:
                subdirectory = directory + name + slash
                cursor = _range_end(subdirectory)
                count = store.count(subdirectory, cursor)
                page.entries.append(ListingEntry(as_text(name + slash), as_text(subdirectory), count, has_value=False))
                if len(page.entries) % DIRECTORY_BATCH_SIZE == 0:
                    await self._scheduler.turn(Priority.BACKGROUND, self)
            else:
                cursor = key + b"\0"
                page.entries.append(ListingEntry(as_text(name), as_text(key)))
        return page

    async def _search(self, directory: bytes, cursor: bytes, end: bytes | None, search: bytes) -> ListingPage:
        page = ListingPage([])
        while keys := self._store.keys(cursor, end, STEP_ITEMS):
            for key in keys:
                if search in key[len(directory) :]:
                    if len(page.entries) == PAGE_SIZE:
                        page.next = as_text(key)
                        return page
                    page.entries.append(ListingEntry(as_text(key[len(directory) :]), as_text(key)))
            cursor = keys[-1] + b"\0"
            await self._scheduler.turn(Priority.BACKGROUND, self)
        return page

    async def item(self, path: bytes) -> KeyDetails | None:
        history = self._history(path)
        if not history:
            return None
        latest = history[0]
        metadata: dict[str, int | str] = {
            "modified_ms": self._revision_times.time_ms_of(latest.mod_revision),
            "created_ms": self._revision_times.time_ms_of(latest.create_revision),
            "revision": latest.mod_revision,
            "created_revision": latest.create_revision,
            "version": latest.version,
        }
        if latest.lease:
            metadata["lease"] = f"{latest.lease:x}"
        value = as_text(latest.value[:MAX_VALUE_BYTES])
        past_versions = [self._describe_version(version) for version in history]
        return KeyDetails(as_text(path), len(latest.value), value, metadata, past_versions, str(latest.mod_revision))

    def _history(self, key: bytes) -> list[KeyVersion]:
        """Return up to `MAX_HISTORY` versions of `key`, newest first, back to its creation or the last compaction."""
        versions: list[KeyVersion] = []
        revision = self._store.revision
        while len(versions) < MAX_HISTORY:
            try:
                version = self._store.get_at(key, revision)
            except CompactedError:
                break
            if version is None:
                break
            versions.append(version)
            revision = version.mod_revision - 1
        return versions

    def _describe_version(self, version: KeyVersion) -> PastVersion:
        value = as_text(version.value[:MAX_PAST_VALUE_BYTES])
        return PastVersion(
            version.mod_revision, self._revision_times.time_ms_of(version.mod_revision), len(version.value), value
        )

    async def delete(self, path: bytes, revision: int) -> str | None:
        delete = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=path))
        return await self._apply_if(path, revision, delete, KEY_CHANGED)

    async def create(self, path: bytes, value: bytes) -> str | None:
        return await self._apply_if(path, 0, pb.RequestOp(request_put=pb.PutRequest(key=path, value=value)), KEY_EXISTS)

    async def update(self, path: bytes, value: bytes, revision: int) -> str | None:
        put = pb.RequestOp(request_put=pb.PutRequest(key=path, value=value, ignore_lease=True))
        return await self._apply_if(path, revision, put, KEY_CHANGED)

    async def _apply_if(self, key: bytes, mod_revision: int, operation: pb.RequestOp, conflict: str) -> str | None:
        """Apply `operation` if `key` has `mod_revision`, which is 0 for a missing key. Otherwise return `conflict`."""
        compare = pb.Compare(key=key, target=pb.Compare.MOD, result=pb.Compare.EQUAL, mod_revision=mod_revision)
        request = pb.TxnRequest(compare=[compare], success=[operation])
        outcome = await self._replicate(commands.TXN + request.SerializeToString())
        if isinstance(outcome, EtcdError):
            return outcome.message
        return None if _has_succeeded(outcome) else conflict

    async def _replicate(self, command: bytes) -> Result | EtcdError:
        future: asyncio.Future[Result | EtcdError] = asyncio.get_running_loop().create_future()
        self._propose(command, _ConsoleProposal(future))
        outcome = await future
        is_unavailable = isinstance(outcome, EtcdError) and outcome.code is Code.UNAVAILABLE
        if is_unavailable and outcome not in REJECTION_ERRORS.values():
            raise ChangeInDoubt("the leader was lost or did not respond; the change may still take effect")
        return outcome

    # --- locks, elections, queues ------------------------------------------------------------

    async def wait_queues(self) -> list[WaitQueueView]:
        claims: dict[tuple[str, bytes, bytes], list[KeyVersion]] = {}
        scanned = 0
        for lease in [*self._store.leases.values()]:
            if _EXPIRING_JOB_KEY.match(next(iter(lease.keys), b"")):
                continue
            for key in islice([*lease.keys], MAX_CLAIMS - scanned):
                scanned += 1
                if scanned % STEP_ITEMS == 0:
                    await self._scheduler.turn(Priority.BACKGROUND, self)
                version = self._store.get_at(key, self._store.revision)
                if version is not None and (recipe := _recipe_of(version)) is not None:
                    claims.setdefault(recipe, []).append(version)
        recipes = [
            self._describe_recipe(*recipe, recipe_claims)
            for recipe, recipe_claims in islice(sorted(claims.items()), MAX_WAIT_QUEUES)
        ]
        await self._scheduler.run(serve_reads(self._store, self._add_queues(recipes)), Priority.BACKGROUND, self)
        return recipes

    def _add_queues(self, recipes: list[WaitQueueView]) -> Reads[None]:
        """Append the queues that were not found through a worker's lease, and count the jobs of all queues."""
        listed_paths = {recipe.path for recipe in recipes}
        roots = yield from read_queue_roots(MAX_WAIT_QUEUES)
        idle = [root for root in roots if as_text(root) not in listed_paths]
        recipes += [self._describe_recipe("queue", unquote_to_bytes(root.split(b"/")[2]), root, []) for root in idle]
        for queue in (recipe for recipe in recipes if recipe.kind == "queue"):
            stats = yield from read_queue_stats(queue.path.encode("latin-1"), self._wall_ms(), with_age=False)
            queue.counts = {
                "waiting": stats.waiting,
                "later": stats.delayed,
                "taken": stats.in_flight,
                "dead": stats.dead,
            }

    async def unlock(self, path: bytes, token: int) -> str | None:
        claim = self._store.get_at(path, self._store.revision)
        if claim is None or claim.create_revision != token or not claim.lease or _recipe_of(claim) is None:
            return HOLDER_CHANGED
        # Quorate's clients watch their key and share one lease among their locks, so only the key is deleted. A holder
        # that uses etcd's own recipe watches only its lease, so the lease is revoked.
        holder_watches_key = not path.endswith(b"/%x" % claim.lease)
        # This node may be stale, so the transaction compares the fencing token again when it is applied.
        request = pb.TxnRequest(
            compare=[pb.Compare(key=path, target=pb.Compare.CREATE, result=pb.Compare.EQUAL, create_revision=token)],
            success=[pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=path))] if holder_watches_key else [],
        )
        outcome = await self._replicate(commands.TXN + request.SerializeToString())
        if isinstance(outcome, Result):
            if not _has_succeeded(outcome):
                return HOLDER_CHANGED
            if not holder_watches_key:
                outcome = await self._replicate(commands.REVOKE + commands.REVOKE_BODY.pack(claim.lease))
        return outcome.message if isinstance(outcome, EtcdError) else None

    def _describe_recipe(self, kind: str, name: bytes, path: bytes, claims: list[KeyVersion]) -> WaitQueueView:
        claims.sort(key=lambda claim: claim.create_revision)
        holders, waiters = _split_holders(kind, path, claims)
        claim_infos = [
            ClaimView(
                as_text(claim.value[:200]),
                as_text(claim.key),
                claim.create_revision,
                f"{claim.lease:x}",
                self._revision_times.time_ms_of(claim.create_revision),
            )
            for claim in (holders + waiters)[:MAX_CLAIMS_PER_QUEUE]
        ]
        return WaitQueueView(kind, as_text(name), as_text(path), claim_infos, len(holders), len(claims))

    # --- dead letters ------------------------------------------------------------------------

    async def dead_letters(self, queue_path: bytes, start: bytes) -> DeadLetterPage:
        if not _QUEUE_ROOT.fullmatch(queue_path):
            raise BadRequestError("path: expected the key prefix of a queue, such as quorate/queues/emails/")
        page = DeadLetterPage([])
        for directory in queue_path + b"dead/", queue_path + FUNCTIONS + b"dead/":
            if start >= (end := prefix_end(directory)):
                continue
            for key in self._store.keys(max(directory, start), end, DEAD_LETTERS_PER_PAGE + 1):
                if len(page.entries) == DEAD_LETTERS_PER_PAGE:
                    return DeadLetterPage(page.entries, as_text(key))
                if (job := self._read_job(key)) is not None:
                    page.entries.append(_describe_dead_letter(queue_path, job))
                await self._scheduler.turn(Priority.BACKGROUND, self)
        return page

    def _read_job(self, key: bytes) -> pb.KeyValue | None:
        version = self._store.get_at(key, self._store.revision)
        return None if version is None else pb.KeyValue(key=key, value=version.value, mod_revision=version.mod_revision)

    async def change_dead_letter(self, action: Literal["retry", "discard"], path: bytes, revision: int) -> str | None:
        if (key_match := _DEAD_LETTER_KEY.match(path)) is None:
            raise BadRequestError("path: expected the key of a dead letter")
        root, job = key_match[1], self._read_job(path)
        if job is None or job.mod_revision != revision:
            return LETTER_CHANGED
        if action == "retry":
            operation = job_records.retry_op(root, job, self._wall_ms())
        else:
            lease = await self._grant_marker_lease() if job_records.is_function_job(root, job) else 0
            operation = job_records.discard_op(root, job, lease)
        return await self._apply_if(path, revision, operation, LETTER_CHANGED)

    async def _grant_marker_lease(self) -> int:
        """Return a lease for the marker of a discarded function job, or 0 if there is none, as under a full quota."""
        lease = self._random.randrange(1, 1 << 63)
        outcome = await self._replicate(commands.grant(lease, job_records.CANCELLATION_TTL_S))
        return 0 if isinstance(outcome, EtcdError) else lease

    # --- leases and watches ------------------------------------------------------------------

    async def sessions(self) -> SessionOverview:
        leases = self._store.leases
        sessions = [
            SessionView(
                f"{lease.lease_id:x}",
                lease.ttl_s * 1000,
                [*map(as_text, sorted(keys)[:MAX_KEYS_PER_SESSION])],
                len(keys),
            )
            for lease in islice(leases.values(), MAX_SESSIONS)
            for keys in [_visible_keys(lease)]
        ]
        watch_counts = Counter(
            (watch.watch_filter.key, watch.watch_filter.end) for watch in self._watch_manager.list_watchers(MAX_WATCHES)
        )
        watches = [
            WatchView(as_text(key), end != SINGLE_KEY, clients)
            for (key, end), clients in watch_counts.most_common(MAX_SESSIONS)
        ]
        return SessionOverview(sessions, len(leases), watches)


def _describe_dead_letter(root: bytes, job: pb.KeyValue) -> DeadLetterView:
    def encode(text: str) -> bytes:
        return text.encode(errors="backslashreplace")

    record: job_records.JobRecord | job_records.FunctionRecord
    value: bytes | None
    if job_records.is_function_job(root, job):
        record = job_records.decode_record(job.value)
        job_id, function = job_records.public_function_id(job_records.job_id_of(job)), record.function
        value = None if record.secret else bytes(record.arguments)
    else:
        record = job_records.JobRecord.decode(job.value)
        job_id, function = job_records.public_id(job_records.job_id_of(job)), ""
        value = (
            record.value if isinstance(record.value, bytes) else encode(json.dumps(record.value, ensure_ascii=False))
        )
    return DeadLetterView(
        path=as_text(job.key),
        revision=str(job.mod_revision),
        id=as_text(encode(job_id)),
        function=as_text(encode(function)),
        attempts=record.attempts,
        failed_ms=record.failed_ms,
        error=as_text(encode(record.error)[:MAX_VALUE_BYTES]),
        traceback=as_text(encode(record.traceback)[:MAX_VALUE_BYTES]),
        size_bytes=len(value or b""),
        value=None if value is None else as_text(value[:MAX_VALUE_BYTES]),
    )


def _has_succeeded(result: Result) -> bool:
    """Return whether the compares of a transaction were true."""
    if result.lazy_response is None:
        return pb.TxnResponse.FromString(result.body).succeeded
    assert isinstance(result.lazy_response.content, TxnResult)
    return result.lazy_response.content.succeeded


def _visible_keys(lease: Lease) -> list[bytes]:
    """Return the keys of `lease`, except those that Quorate's clients use to deduplicate requests."""
    return [key for key in islice([*lease.keys], MAX_CLAIMS) if not key.startswith(b"quorate/sessions/")]


def _range_end(directory: bytes) -> bytes | None:
    """Return the exclusive upper bound of the keys that start with `directory`, or None if there is none."""
    return prefix_end(directory) if directory.rstrip(b"\xff") else None


def _recipe_of(claim: KeyVersion) -> tuple[str, bytes, bytes] | None:
    """Return the (type, name, key prefix) of the recipe that `claim` belongs to, or None if it is an ordinary key."""
    parts = claim.key.split(b"/", 3)
    if parts[0] == b"quorate" and len(parts) == 4:
        kind = RECIPE_TYPES.get(parts[1])
        if kind == "queue" and not parts[3].startswith((b"line/", b"functions/workers/")):
            return None
        return None if kind is None else (kind, unquote_to_bytes(parts[2]), b"/".join(parts[:3]) + b"/")
    key_match = _CLAIM_KEY.fullmatch(claim.key)
    if key_match is None or int(key_match[2], 16) != claim.lease:
        return None
    return "election" if claim.value else "lock", key_match[1], key_match[1] + b"/"


def _split_holders(kind: str, path: bytes, claims: list[KeyVersion]) -> tuple[list[KeyVersion], list[KeyVersion]]:
    """Divide the claims of a recipe, which are sorted by age, into holders and waiters."""
    match kind:
        case "lock" | "election":
            count = 1
        case "rwlock":
            count = max(sum(1 for _ in takewhile(lambda claim: claim.key.startswith(path + b"read."), claims)), 1)
        case "queue":
            count = 0
        case "semaphore":
            # Each client applies its own limit. A leased key without one, as in an old backup, counts as a holder.
            holders, waiters = list[KeyVersion](), list[KeyVersion]()
            for position, claim in enumerate(claims):
                limit = _SEMAPHORE_LIMIT.match(claim.key, len(path))
                (holders if limit is None or position < int(limit[1]) else waiters).append(claim)
            return holders, waiters
        case _:
            count = len(claims)
    return claims[:count], claims[count:]
