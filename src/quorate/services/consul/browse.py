"""Lets the web console browse Consul's keys, sessions, locks and catalog, change keys and release locks.

The console has its own roles, so ACL tokens do not apply. A lock is a key that a session has acquired. Consul keeps no
queue of waiters, so only the holder is shown, with the key's ModifyIndex as its token. Each contender for a
semaphore acquires the key PREFIX/SESSION, even while it waits, and the key PREFIX/.lock names the holders.
"""

from __future__ import annotations

from bisect import insort
from collections import Counter
from itertools import islice
from typing import Final

import msgspec

from quorate.common.addresses import join_host_port
from quorate.common.runtime.scheduler import Priority
from quorate.common.runtime.steps import STEP_ITEMS
from quorate.services.common.browse import (
    HOLDER_CHANGED,
    KEY_CHANGED,
    KEY_EXISTS,
    MAX_AGENTS,
    MAX_CHECKS_PER_AGENT,
    MAX_CLAIMS_PER_QUEUE,
    MAX_INSTANCES_PER_SERVICE,
    MAX_KEYS_PER_SESSION,
    MAX_SERVICES,
    MAX_SERVICES_PER_AGENT,
    MAX_SESSIONS,
    MAX_VALUE_BYTES,
    MAX_WAIT_QUEUES,
    PAGE_SIZE,
    AgentOverview,
    AgentView,
    CatalogOverview,
    ChangeInDoubt,
    CheckView,
    ClaimView,
    InstanceView,
    KeyDetails,
    ListingEntry,
    ListingPage,
    ServiceView,
    SessionOverview,
    SessionView,
    WaitQueueView,
    as_bytes,
    as_text,
)
from quorate.services.consul.backend import Backend
from quorate.services.consul.errors import ConsulError, OutcomeUnknownError
from quorate.services.consul.store import catalog_rows, kv_rows, sessions
from quorate.services.consul.store.kv import DeleteKey, SetKey
from quorate.services.consul.store.kv_rows import ENTRIES
from quorate.services.consul.store.state import READ_BYTES_PER_WORK, Command, prefix_end

MAX_OUTPUT_CHARS: Final = 300
MAX_DETAILS_PER_INSTANCE: Final = 20
"""The maximum number of tags, and of checks, that are listed for one instance."""
ITEM_WORK: Final = 20
"""The work of describing one lock, session or instance, in the units of `Steps`."""
_WORST_FIRST: Final = (catalog_rows.CRITICAL, catalog_rows.WARNING, catalog_rows.PASSING)


class _SemaphoreState(msgspec.Struct, rename="pascal"):
    """The value of a semaphore's `.lock` key. Consul's Go client writes a map of sessions, and others write a list."""

    holders: dict[str, bool] | list[str]


class ConsulBrowser:
    """Computes a view or performs an action of the console. Implements `DataBrowser`, `KeyEditor`, `CatalogBrowser`."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._store = backend.store
        self._work = 0
        self._read_bytes = self._store.table.read_bytes

    async def _pace(self, work: int = 0) -> None:
        """Let other tasks run if a step's worth of work is done, and wait until the store is readable."""
        self._work += work + max(0, self._store.table.read_bytes - self._read_bytes) // READ_BYTES_PER_WORK
        if self._work >= STEP_ITEMS:
            self._work = 0
            await self._backend.config.scheduler.turn(Priority.BACKGROUND, self._store)
        await self._backend.readable()
        self._read_bytes = self._store.table.read_bytes

    async def _submit(self, command: Command, conflict: str | None = None) -> str | None:
        """Replicate a command. Return None, the reason for its rejection, or `conflict` if its condition was false."""
        try:
            return None if await self._backend.submit(command) else conflict
        except OutcomeUnknownError as error:
            raise ChangeInDoubt(error.message) from error
        except ConsulError as error:
            return error.message

    # --- keys --------------------------------------------------------------------------------

    async def entries(self, directory: bytes, start: bytes, search: bytes) -> ListingPage:
        page, end = ListingPage([]), prefix_end(ENTRIES + directory)
        position: bytes | None = ENTRIES + max(directory, start)
        await self._pace()
        while position is not None and (keys := self._store.table.keys(position, end, 1)):
            path, position = keys[0][len(ENTRIES) :], keys[0] + b"\0"
            if len(page.entries) == PAGE_SIZE:
                page.next = as_text(path)
                break
            name, slash, _ = path[len(directory) :].partition(b"/")
            if search:
                if search in path:
                    page.entries.append(ListingEntry(as_text(path), as_text(path)))
            elif slash:
                path = directory + name + slash
                count, position = self._store.count(ENTRIES + path), prefix_end(ENTRIES + path)
                page.entries.append(ListingEntry(as_text(name + slash), as_text(path), count, has_value=False))
            else:
                page.entries.append(ListingEntry(as_text(name), as_text(path)))
            await self._pace(4)
        return page

    async def item(self, path: bytes) -> KeyDetails | None:
        await self._pace()
        row = self._store.get(ENTRIES + path)
        if row is None:
            return None
        entry = kv_rows.decode_entry(row[1])
        metadata: dict[str, int | str] = {
            "modify_index": str(row[0]),
            "create_index": str(entry.create_index),
            "lock_index": entry.lock_index,
            "flags": str(entry.flags),  # JavaScript's numbers have fewer than 64 bits.
        }
        if entry.session:
            metadata["session"] = entry.session
        value = as_text(entry.value[:MAX_VALUE_BYTES])
        return KeyDetails(as_text(path), len(entry.value), value, metadata, revision=str(row[0]))

    async def delete(self, path: bytes, revision: int) -> str | None:
        await self._pace()
        if self._store.get(ENTRIES + path) is None:
            return KEY_CHANGED
        return await self._submit(DeleteKey(path.decode(), revision), KEY_CHANGED)

    async def create(self, path: bytes, value: bytes) -> str | None:
        try:
            key = path.decode()
        except UnicodeDecodeError:
            return "the key must be UTF-8"
        if key.startswith("/"):
            return "a Consul key must not begin with a slash"
        return await self._set(SetKey(key, value, cas=0), KEY_EXISTS)

    async def update(self, path: bytes, value: bytes, revision: int) -> str | None:
        await self._pace()
        row = self._store.get(ENTRIES + path)
        if row is None or row[0] != revision:
            return KEY_CHANGED
        return await self._set(SetKey(path.decode(), value, kv_rows.decode_entry(row[1]).flags, revision), KEY_CHANGED)

    async def _set(self, command: SetKey, conflict: str) -> str | None:
        if len(command.value) > (limit := self._backend.settings.max_value_bytes):
            return f"the value is larger than {limit} bytes (consul.max_value_bytes)"
        return await self._submit(command, conflict)

    # --- locks and sessions ------------------------------------------------------------------

    async def wait_queues(self) -> list[WaitQueueView]:
        locks = []
        contenders: dict[str, list[ClaimView]] = {}
        await self._pace()
        for session_id, key in islice(kv_rows.held_locks(self._store), MAX_WAIT_QUEUES):
            session, path = sessions.get_session(self._store, session_id), as_text(key.encode())
            owner = "" if session is None else as_text(session.name[:200].encode())
            claim = ClaimView(owner, path, kv_rows.modify_index(self._store, key), session_id)
            if key.endswith(f"/{session_id}"):
                contenders.setdefault(path.removesuffix(session_id), []).append(claim)
            else:
                locks.append(_describe_lock(claim))
            await self._pace(ITEM_WORK)
        for prefix, claims in contenders.items():
            if (holders := self._semaphore_holders(prefix)) is None:
                locks += map(_describe_lock, claims)
            else:
                claims.sort(key=lambda claim: (claim.session not in holders, claim.token))
                count = sum(claim.session in holders for claim in claims)
                locks.append(
                    WaitQueueView("semaphore", prefix[:-1], prefix, claims[:MAX_CLAIMS_PER_QUEUE], count, len(claims))
                )
            await self._pace(ITEM_WORK * len(claims))
        return sorted(locks, key=lambda lock: lock.path)

    def _semaphore_holders(self, prefix: str) -> set[str] | None:
        """Return the sessions that hold the semaphore at `prefix`, or None if there is no semaphore."""
        row = self._store.get(ENTRIES + as_bytes(prefix) + b".lock")
        value = b"" if row is None else kv_rows.decode_entry(row[1]).value[:MAX_VALUE_BYTES]
        try:
            return set(msgspec.json.decode(value, type=_SemaphoreState).holders)
        except msgspec.DecodeError, RecursionError:
            return None

    async def unlock(self, path: bytes, token: int) -> str | None:
        # Destroying the session also applies its lock delay, which protects against a holder that has not stopped yet.
        try:
            await self._backend.sync()
        except ConsulError as error:
            return error.message
        row = self._store.get(ENTRIES + path)
        session_id = kv_rows.decode_entry(row[1]).session if row is not None and row[0] == token else ""
        return await self._submit(sessions.DestroySession(session_id)) if session_id else HOLDER_CHANGED

    async def sessions(self) -> SessionOverview:
        listed = []
        await self._pace()
        for _, _, data in islice(self._store.scan(sessions.SESSIONS), MAX_SESSIONS):
            session = sessions.decode_session(data)
            keys = islice(kv_rows.keys_held_by(self._store, session.id), MAX_KEYS_PER_SESSION)
            count = kv_rows.count_held_by(self._store, session.id)
            listed.append(SessionView(session.id, session.ttl_ms, [as_text(key.encode()) for key in keys], count))
            await self._pace(ITEM_WORK)
        return SessionOverview(listed, self._store.count(sessions.SESSIONS), [])

    # --- the catalog -------------------------------------------------------------------------

    async def catalog(self) -> CatalogOverview:
        """Count the instances of every service first, and then describe only those that are listed."""
        names: dict[str, str] = {}
        counts: dict[str, Counter[str]] = {}
        worst: dict[str, list[tuple[int, bytes]]] = {}
        """The rank and row key of each service's least healthy instances."""
        await self._pace()
        for key in (key for _, _, key in self._store.scan(catalog_rows.SERVICES_BY_NAME)):
            if (described := await self._describe(key)) is not None:
                name = names.setdefault(catalog_rows.fold_case(described[0]), described[0])
                status = described[1].status
                counts.setdefault(name, Counter())[status] += 1
                candidates = [*worst.get(name, ()), (_WORST_FIRST.index(status), key)]
                worst[name] = sorted(candidates)[:MAX_INSTANCES_PER_SERVICE]
        views = []
        for name in sorted(worst, key=lambda name: worst[name][0][0])[:MAX_SERVICES]:
            instances = [each[1] for _, key in worst[name] if (each := await self._describe(key))]
            views.append(ServiceView(name, instances, dict(counts[name])))
        return CatalogOverview(views, len(worst))

    async def _describe(self, key: bytes) -> tuple[str, InstanceView] | None:
        """Return the service name and the view of an instance, or None if it no longer exists."""
        await self._pace(ITEM_WORK)
        if (row := self._store.get(key)) is None:
            return None
        service = catalog_rows.decode_service(row[1])
        node = catalog_rows.get_node(self._store, service.node)
        assert node is not None
        address = service.address or node.address
        if service.port:
            address = join_host_port(address, service.port)
        checks: list[CheckView] = []
        for owner in ("", service.id):
            for check in catalog_rows.scan_checks(self._store, node.name, owner):
                insort(checks, _describe_check(check), key=_rank_check)
                del checks[MAX_DETAILS_PER_INSTANCE:]
                await self._pace(4)
        tags = list(service.tags[:MAX_DETAILS_PER_INSTANCE])
        status = checks[0].status if checks else catalog_rows.PASSING
        return service.name, InstanceView(service.id, node.name, address, tags, status, checks)

    async def agents(self, search: str) -> AgentOverview:
        """Rank every matching agent by its checks first, and then read the services of only those that are listed."""
        overview, search = AgentOverview(), search.lower()
        await self._pace()
        for _, _, data in self._store.scan(catalog_rows.NODE_PREFIX):
            node = catalog_rows.decode_node(data)
            if node.is_agent and (search in node.name.lower() or search in node.address.lower()):
                agent = await self._describe_agent(node)
                overview.count += 1
                overview.failed_count += not agent.is_alive
                insort(overview.agents, agent, key=_rank_agent)
                del overview.agents[MAX_AGENTS:]
            await self._pace(ITEM_WORK)
        for agent in overview.agents:
            prefix = catalog_rows.make_key(catalog_rows.SERVICE_PREFIX, agent.name)
            agent.service_count = self._store.count(prefix)
            for _, _, data in islice(self._store.scan(prefix), MAX_SERVICES_PER_AGENT):
                agent.services.append(catalog_rows.decode_service(data).id)
                await self._pace(4)
        return overview

    async def _describe_agent(self, node: catalog_rows.Node) -> AgentView:
        """Return the view of an agent, without its services."""
        is_alive = catalog_rows.is_alive(self._store.table, node.name)
        agent = AgentView(node.name, node.address, not node.is_client, is_alive)
        for _, _, data in self._store.scan(catalog_rows.make_key(catalog_rows.CHECK_PREFIX, node.name)):
            check = _describe_check(catalog_rows.decode_check(data))
            if check.status != catalog_rows.PASSING:
                agent.failing_check_count += 1
                insort(agent.failing_checks, check, key=_rank_check)
                del agent.failing_checks[MAX_CHECKS_PER_AGENT:]
            await self._pace(4)
        return agent


def _describe_check(check: catalog_rows.Check) -> CheckView:
    output = check.output[:MAX_OUTPUT_CHARS]
    return CheckView(check.name or check.id, catalog_rows.worst_status([check]), output)


def _rank_check(check: CheckView) -> int:
    return _WORST_FIRST.index(check.status)


def _rank_agent(agent: AgentView) -> tuple[bool, int, bool]:
    """Order failed agents first, then those with failing checks, and then the servers."""
    return agent.is_alive, min(map(_rank_check, agent.failing_checks), default=len(_WORST_FIRST)), not agent.is_server


def _describe_lock(claim: ClaimView) -> WaitQueueView:
    return WaitQueueView("lock", claim.path, claim.path, [claim], holders=1, length=1)
