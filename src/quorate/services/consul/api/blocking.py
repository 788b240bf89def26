"""Runs reads, and parks a blocking query until the index of its result exceeds the one that its client has seen.

A read is a function of the store that returns a `Found`: the result, its index, and the rows on which it depends. It
is evaluated and parked in one step, so no change is missed. A change to one of those rows evaluates it again.

Unless the client allows stale data, the first evaluation follows a read index. Later ones see newer states, which
makes them linearizable too. A node that is cut off sees no changes, so a query that times out needs another read
index, and the parked queries fail once the node has known no leader for the request timeout.

A parked query also depends on the rows of its ACL token, so it ends when the token is deleted or loses its permission.

A result with many rows is built in steps by a `Scan`, which sees the store as it was when the read began.

One write can wake thousands of identical queries, so these share an evaluation and its encoded response. A query shares
only a result that is at least as new as the state in which it was evaluated, which keeps it linearizable.
"""

from __future__ import annotations

import asyncio
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from typing import Any, Final, Protocol

import msgspec
from msgspec.structs import replace

from quorate.common.runtime.deadlines import DeadlineQueue
from quorate.common.runtime.fair_share import UNKNOWN_CLIENT, ClientId, FairShare
from quorate.common.runtime.memory import WATCHES
from quorate.common.runtime.scheduler import Job, Priority
from quorate.common.runtime.steps import Steps
from quorate.consensus.api.replica import Leadership
from quorate.services.common.table import Row
from quorate.services.consul.backend import READ_WORK, Backend, Component
from quorate.services.consul.errors import NO_LEADER, ConsulError, ServerError, TooManyQueriesError
from quorate.services.consul.store.state import READ_BYTES_PER_WORK, RowSource, State, prefix_end

QUERY_BYTES: Final = 2 << 10
"""The memory of a parked query, without its request and its dependencies."""
DEPENDENCY_BYTES: Final = 300
MAX_CONNECTION_SHARE: Final = 0.8
"""Blocking queries may hold this share of the connections, so that the writes they wait for can still connect."""
MAX_CONCURRENT_SCANS: Final = 8
MAX_SCANS_PER_CLIENT: Final = 2
"""The limits of a `_ScanQueue`. Further scans wait, because each holds its whole response in memory."""
MAX_INLINE_WORK: Final = 3_000
MAX_INDEXED_PREFIX_BYTES: Final = 256
"""A query waits on only this much of its prefix, which limits the lookups for a changed key."""


class Found(msgspec.Struct, frozen=True):
    """The result of a read, with its index and the rows on which it depends."""

    value: Any
    """A value to encode as JSON, or a response."""
    index: int
    """The index of the last command that changed the result, or 0 if none has."""
    keys: Sequence[bytes] = ()
    prefixes: Sequence[bytes] = ()
    is_hash: bool = False
    """Whether `index` is a hash of the result instead, so that the query waits for any other value."""
    is_filtered: bool = False
    """Whether items were left out because the caller may not read them."""


class View:
    """The rows under some prefixes as they were when the view was created, however the store changes afterwards."""

    def __init__(self, state: State, scan: Scan) -> None:
        self.min_index = state.min_index
        self.sorted_keys, self.terms = state.sorted_keys.copy(), state.terms.copy()
        self._dependencies = tuple(scan.prefixes)
        self._prefixes = (*scan.prefixes, *scan.other_prefixes)
        self.table = state.table
        self._preimages: dict[bytes, Row | None] = {}
        self._has_changed = False

    def is_outdated(self, state: State) -> bool:
        return self._has_changed or state.table is not self.table or state.min_index != self.min_index

    def on_row_change(self, state: State, key: bytes, old_row: Row | None) -> None:
        if state.table is self.table and key.startswith(self._prefixes) and key not in self._preimages:
            self._preimages[key] = old_row
            self._has_changed |= key.startswith(self._dependencies)

    def get(self, key: bytes) -> Row | None:
        """Return a row under one of the view's prefixes."""
        return self._preimages[key] if key in self._preimages else self.table.get(key)

    def index_of(self, key: bytes) -> int:
        row = self.get(key)
        return 0 if row is None else row[0]

    def scan(self, prefix: bytes) -> Iterator[tuple[bytes, int, bytes]]:
        """Yield the key, index and data of each row under `prefix`, which starts with one of the view's prefixes."""
        for key in self.sorted_keys.snapshot_range(prefix, prefix_end(prefix), len(self.sorted_keys)):
            if (row := self.get(key)) is not None:
                yield key, row[0], row[1]


class Scan(msgspec.Struct, frozen=True):
    """Returned by a read in place of a `Found` that takes too long to build in one step."""

    prefixes: Sequence[bytes]
    """The rows on which the result depends."""
    build: Callable[[View], Steps[Found]]
    other_prefixes: Sequence[bytes] = ()
    """Further rows that `build` reads. If they change the result, a row under `prefixes` changes too."""


def run_if_small(state: State, build: Callable[[RowSource], Steps[Found]]) -> Found | None:
    """Return the result of `build`, or None if that takes more than a few milliseconds and so needs a `Scan`."""
    table, steps = state.table, build(state)
    work, start_bytes = 0, table.read_bytes
    try:
        while work + 4 * (table.read_bytes - start_bytes) // READ_BYTES_PER_WORK <= MAX_INLINE_WORK:
            work += next(steps)
    except StopIteration as stop:
        found: Found = stop.value
        return found
    steps.close()
    return None


class Reader(Protocol):
    """The request for which a query runs."""

    def evaluate(self) -> Found | Scan: ...

    def credential_keys(self) -> Sequence[bytes]:
        """Return the rows on which the reader's permissions depend. Raise `ConsulError` if its token is revoked."""

    def identity(self) -> Hashable:
        """Return a value that is equal for readers whose `evaluate` and `encode` are interchangeable."""

    def client(self) -> ClientId:
        """Return the client whose turns and share of blocking queries the reader uses."""

    def encode(self, value: Any) -> Any:
        """Return the value of a `Found` in a form that many readers can send without encoding it again."""

    def respond(self, found: Found) -> None: ...

    def fail(self, error: Exception) -> None: ...


class Query:
    """A read from its arrival to its response."""

    __slots__ = (
        "_owner",
        "deadline_s",
        "is_done",
        "is_stale",
        "keys",
        "prefixes",
        "reader",
        "scan",
        "seen_index",
        "size_bytes",
    )

    def __init__(self, owner: BlockingQueries, reader: Reader, is_stale: bool) -> None:
        self._owner = owner
        self.reader = reader
        self.is_stale = is_stale
        self.seen_index = 0
        """The query waits for a result with a higher index."""
        self.deadline_s = 0.0
        self.size_bytes = 0
        """The memory that is reserved for a blocking query."""
        self.keys: Sequence[bytes] = ()
        self.prefixes: Sequence[bytes] = ()
        self.scan: _SharedScan | None = None
        """The scan whose result the query waits for."""
        self.is_done = False

    def on_current(self, is_current: bool = True) -> None:
        if is_current:
            self._owner.evaluate(self)
        else:
            self._owner.fail(self, ServerError(500, NO_LEADER))

    def cancel(self) -> None:
        self._owner.finish(self)


class _SharedScan:
    """One run of a `Scan`, and the identical queries that receive its result."""

    def __init__(self, queue: _ScanQueue, identity: Hashable, client: Hashable) -> None:
        self.queue = queue
        self.identity = identity
        self.client = client
        """The client of the first query."""
        self.queries: OrderedDict[Query, None] = OrderedDict()
        self.version: int | None = None
        """While the result is being built, the version of the store that it reflects."""

    def add(self, query: Query) -> None:
        self.queries[query] = None
        query.scan = self

    def remove(self, query: Query) -> None:
        del self.queries[query]
        query.scan = None
        if not self.queries and self.queue.waiting.get(self.identity) is self:
            self.queue.remove_waiting(self)


class _ScanQueue:
    """The running scans, and those that wait for their turn. Each has at most one scan per identity.

    Clients take turns, and the scans of one client start in FIFO order.
    """

    def __init__(self) -> None:
        self.running: dict[Hashable, _SharedScan] = {}
        self.waiting: dict[Hashable, _SharedScan] = {}
        self._by_client: OrderedDict[Hashable, OrderedDict[_SharedScan, None]] = OrderedDict()

    def add_waiting(self, identity: Hashable, client: Hashable) -> _SharedScan:
        scan = self.waiting[identity] = _SharedScan(self, identity, client)
        self._by_client.setdefault(client, OrderedDict())[scan] = None
        return scan

    def remove_waiting(self, scan: _SharedScan) -> None:
        del self.waiting[scan.identity], self._by_client[scan.client][scan]
        if self._by_client[scan.client]:
            self._by_client.move_to_end(scan.client)
        else:
            del self._by_client[scan.client]

    def next_to_start(self) -> _SharedScan | None:
        if len(self.running) >= MAX_CONCURRENT_SCANS or not self.waiting:
            return None
        busy = [scan.client for scan in self.running.values()]
        queues = (scans for client, scans in self._by_client.items() if busy.count(client) < MAX_SCANS_PER_CLIENT)
        return next((scan for scans in queues for scan in scans if scan.identity not in self.running), None)


class BlockingQueries(Component):
    """Evaluates this node's reads, and keeps the parked ones indexed by the rows on which they depend."""

    def __init__(self, backend: Backend) -> None:
        super().__init__(backend)
        self._budget = backend.config.memory.for_use(WATCHES)
        self._deadlines: DeadlineQueue[Query] = DeadlineQueue(self._on_timeout)
        self._blocking: FairShare[Query] = FairShare()
        """The blocking queries, including those that are not parked at the moment."""
        self._budget.client_of = lambda query: self._blocking.client_of(query) or UNKNOWN_CLIENT
        self._budget.evict = lambda query: self.fail(query, TooManyQueriesError("limits.memory_bytes"))
        self._parked: dict[Query, None] = {}
        self._by_key: dict[bytes, dict[Query, None]] = {}
        self._by_prefix: dict[bytes, dict[Query, None]] = {}
        self._prefix_lengths: Counter[int] = Counter()
        """The number of prefixes of each length. A changed key is looked up once per length, not once per query."""
        self._woken: deque[Collection[Query]] = deque()
        """Groups of queries to evaluate again. Waking all queries of a row is one step, however many there are."""
        self._waker: Job | None = None
        self._version = 0
        """Increases whenever the store changes."""
        self._views: list[View] = []
        self._plain_scans = _ScanQueue()
        self._blocking_scans = _ScanQueue()
        """Blocking queries have their own queue, because a write can wake more of them than a read can wait for."""
        self._leaderless_since_ms: int | None = None

    def run(
        self,
        query: Query,
        seen_index: int = 0,
        wait_s: float = 0.0,
        request_bytes: int = 0,
        *,
        has_synced: bool = False,
    ) -> None:
        """Start a query. If `seen_index` is not 0, it waits up to `wait_s` for a result with a higher index.

        `has_synced` means that the store has reached a read index that was requested after the query arrived.
        """
        if seen_index:
            config = self.backend.config
            connection_limit = config.connections.limit(config.limits.max_connections)
            client = query.reader.client()
            if len(self._blocking) >= int(MAX_CONNECTION_SHARE * connection_limit):
                self.fail(self._blocking.find_victim(client) or query, TooManyQueriesError("limits.max_connections"))
                if query.is_done:
                    return
            self._blocking.add(query, client)
            query.seen_index = seen_index
            query.deadline_s = asyncio.get_running_loop().time() + wait_s
            self._deadlines.add(query, query.deadline_s)
            if not self._reserve(query, QUERY_BYTES + request_bytes):
                return
        self._evaluate_when_current(query, has_synced)

    def _evaluate_when_current(self, query: Query, has_synced: bool = False) -> None:
        if query.is_stale or has_synced:
            self.backend.when_readable(query.on_current)
        else:
            self.backend.when_current(query.on_current)

    def _reserve(self, query: Query, size_bytes: int) -> bool:
        """Raise the query's reserved memory to `size_bytes`, or fail the query and return False."""
        if size_bytes > query.size_bytes:
            if not self._budget.reserve(query, size_bytes - query.size_bytes):
                self.fail(query, TooManyQueriesError("limits.memory_bytes"))
                return False
            query.size_bytes = size_bytes
        return True

    def evaluate(self, query: Query, is_shared: bool = False) -> Found | None:
        """Answer or park a query, or pass it to a scan. The store must be readable.

        Return the result unless it needs a scan or the query failed. With `is_shared`, its value is encoded.
        """
        if query.is_done:
            return None
        try:
            found = query.reader.evaluate()
            if is_shared and isinstance(found, Found):
                found = replace(found, value=query.reader.encode(found.value))
        except Exception as error:
            self.fail(query, error)
            return None
        if isinstance(found, Scan):
            self._join_scan(query, found)
            return None
        if query.scan is not None:  # The result has become small while the query waited for its scan.
            query.scan.remove(query)
        self._respond_or_park(query, found)
        return found

    def _join_scan(self, query: Query, scan: Scan) -> None:
        """Add a query to an identical scan that is up to date or has not started, or else to a new one."""
        queue, identity = self._blocking_scans if query.deadline_s else self._plain_scans, query.reader.identity()
        running = queue.running.get(identity)
        if running is not None and running.version == self._version:
            running.add(query)
            return
        shared = queue.waiting.get(identity) or queue.add_waiting(identity, query.reader.client())
        shared.add(query)
        if queue.next_to_start() is shared:
            queue.remove_waiting(shared)
            queue.running[identity] = shared
            shared.version = self._version
            view = View(self.backend.store, scan)
            self._views.append(view)
            steps = self._scan(shared, query.reader, scan, view)
            self.backend.config.scheduler.spawn(steps, Priority.BULK, (queue, shared.client))

    def _scan(self, shared: _SharedScan, reader: Reader, scan: Scan, view: View) -> Steps[None]:
        """Build the result with `reader`, and pass it or its error to all queries of the scan."""
        outcome: Found | Exception | None = None
        try:
            outcome = yield from _build_while_needed(shared, reader, scan, view)
        except Exception as error:
            outcome = error
        shared.version = None
        while shared.queries:
            assert outcome is not None
            query = next(iter(shared.queries))
            shared.remove(query)
            if isinstance(outcome, Exception):
                self.fail(query, outcome)
            elif outcome.index <= query.seen_index and view.is_outdated(self.backend.store):
                self._wake([query])
            else:
                self._respond_or_park(query, outcome, view.min_index)
            yield READ_WORK
        self._views.remove(view)
        del shared.queue.running[shared.identity]
        self._start_waker()

    def _respond_or_park(self, query: Query, found: Found, min_index: int = 0) -> None:
        min_index = min_index or self.backend.store.min_index
        if found.index < min_index and not found.is_hash:
            found = replace(found, index=min_index)
        if found.index > query.seen_index or (found.is_hash and found.index != query.seen_index):
            if self.finish(query):
                query.reader.respond(found)
            return
        try:
            keys = (*found.keys, *query.reader.credential_keys())
        except ConsulError as error:
            self.fail(query, error)
            return
        dependency_bytes = sum(DEPENDENCY_BYTES + len(key) for key in (*keys, *found.prefixes))
        if query.is_done or not self._reserve(query, QUERY_BYTES + dependency_bytes):
            return
        query.keys, query.prefixes = keys, [prefix[:MAX_INDEXED_PREFIX_BYTES] for prefix in found.prefixes]
        self._parked[query] = None
        for key in keys:
            self._by_key.setdefault(key, {})[query] = None
        for prefix in query.prefixes:
            if prefix not in self._by_prefix:
                self._by_prefix[prefix] = {}
                self._prefix_lengths[len(prefix)] += 1
            self._by_prefix[prefix][query] = None

    def _unpark(self, query: Query) -> bool:
        """Remove a query from the indexes, and return whether it was parked."""
        if query not in self._parked:
            return False
        del self._parked[query]
        for key in query.keys:
            if (queries := self._by_key.get(key)) is not None:
                queries.pop(query, None)
                if not queries:
                    del self._by_key[key]
        for prefix in query.prefixes:
            if (queries := self._by_prefix.get(prefix)) is not None:
                queries.pop(query, None)
                if not queries:
                    self._pop_prefix(prefix)
        return True

    def _pop_prefix(self, prefix: bytes) -> dict[Query, None]:
        self._prefix_lengths[len(prefix)] -= 1
        if not self._prefix_lengths[len(prefix)]:
            del self._prefix_lengths[len(prefix)]
        return self._by_prefix.pop(prefix)

    def finish(self, query: Query) -> bool:
        """Free a query, and return False if that has already happened."""
        if query.is_done:
            return False
        query.is_done = True
        if query.deadline_s:
            self._blocking.remove(query)
            self._unpark(query)
            self._deadlines.remove(query, query.deadline_s)
        if query.size_bytes:
            self._budget.release(query, query.size_bytes)
        if query.scan is not None:
            query.scan.remove(query)
        return True

    def fail(self, query: Query, error: Exception) -> None:
        if self.finish(query):
            query.reader.fail(error)

    # --- Waking --------------------------------------------------------------------------------

    def on_row_change(self, key: bytes, old_row: Row | None) -> None:
        """Note that the store is changing a row. This runs inside `ConsulStore.apply`."""
        self._version += 1
        for view in self._views:
            view.on_row_change(self.backend.store, key, old_row)
        if key in self._by_key:
            self._woken.append(self._by_key.pop(key))
        if self._by_prefix:
            for length in [n for n in self._prefix_lengths if n <= len(key) and key[:n] in self._by_prefix]:
                self._woken.append(self._pop_prefix(key[:length]))

    def wake_all(self) -> None:
        """Evaluate all parked queries again, because the whole store has changed."""
        self._version += 1
        self._woken.append(list(self._parked))
        self._start_waker()

    def _wake(self, queries: Sequence[Query]) -> None:
        """Evaluate queries that are not in the indexes again."""
        for query in queries:
            query.keys = query.prefixes = ()
            if not query.is_done:
                self._parked[query] = None
        self._woken.append(queries)

    def _next_scan(self) -> _SharedScan | None:
        return self._plain_scans.next_to_start() or self._blocking_scans.next_to_start()

    def _start_waker(self) -> None:
        has_work = self._woken or self._plain_scans.waiting or self._blocking_scans.waiting
        if has_work and (self._waker is None or self._waker.is_done):
            self._waker = self.backend.config.scheduler.spawn(self._evaluate_woken(), Priority.FOREGROUND, self)

    def _evaluate_woken(self) -> Steps[None]:
        while not self.backend.store.is_applying:
            if (shared := self._next_scan()) is not None:
                # Evaluating one of its queries again starts the scan, with the current permissions of their token.
                query = next(iter(shared.queries))
                self.evaluate(query)
                yield READ_WORK
            elif self._woken:
                yield from self._evaluate_group(self._woken.popleft())
            else:
                return

    def _evaluate_group(self, queries: Collection[Query]) -> Steps[None]:
        """Evaluate queries that were woken together. Consecutive identical ones share their result."""
        found, found_for = None, None
        for query in queries:
            if self._unpark(query):
                if len(queries) == 1 or self.backend.store.is_applying:
                    self.backend.when_readable(query.on_current)
                elif (key := (self._version, query.reader.identity())) == found_for and found is not None:
                    self._respond_or_park(query, found)
                else:
                    found, found_for = self.evaluate(query, is_shared=True), key
            yield READ_WORK

    def _on_timeout(self, queries: Iterable[Query]) -> None:
        self.backend.config.scheduler.start(self._stop_waiting(queries), Priority.FOREGROUND, self)

    def _stop_waiting(self, queries: Iterable[Query]) -> Steps[None]:
        for query in queries:
            query.seen_index = 0
            if self._unpark(query):
                self._evaluate_when_current(query)
            yield READ_WORK

    def _fail_consistent(self, queries: Iterable[Query]) -> Steps[None]:
        for query in queries:
            if not query.is_stale:
                self.fail(query, ServerError(500, NO_LEADER))
            yield READ_WORK

    # --- Hooks ---------------------------------------------------------------------------------

    def on_applied(self, results: Sequence[Any]) -> None:
        self._start_waker()

    def on_restored(self) -> None:
        self.wake_all()

    def on_leadership_change(self, leadership: Leadership) -> None:
        if leadership.leader is not None:
            self._leaderless_since_ms = None

    def tick(self, now_ms: int) -> None:
        if self.backend.group.leadership.leader is not None:
            return
        if self._leaderless_since_ms is None:
            self._leaderless_since_ms = now_ms
        elif now_ms - self._leaderless_since_ms >= self.backend.settings.request_timeout_ms:
            self._leaderless_since_ms = now_ms
            self.backend.config.scheduler.start(self._fail_consistent(list(self._parked)), Priority.FOREGROUND, self)

    async def stop(self) -> None:
        self._deadlines.close()
        for query in list(self._parked):
            self.fail(query, ServerError(500, "the node is stopping"))

    def stats(self) -> dict[str, int]:
        return {"blocking_queries": len(self._parked)}


def _build_while_needed(shared: _SharedScan, reader: Reader, scan: Scan, view: View) -> Steps[Found | None]:
    """Return the encoded result of a scan, or None as soon as no query waits for it."""
    steps, table = scan.build(view), view.table
    try:
        while shared.queries:
            start_bytes = table.read_bytes
            work = next(steps)
            yield work + (table.read_bytes - start_bytes) // READ_BYTES_PER_WORK
    except StopIteration as stop:
        found: Found = stop.value
        index = max(found.index, view.min_index)
        return Found(reader.encode(found.value), index, (), scan.prefixes, is_filtered=found.is_filtered)
    steps.close()
    return None
