"""Serves an operator's requests for single objects, on any node and regardless of the access rules for clients.

The node reads the object's row from its shard's leader, lets a worker compute the new state, and submits an ordinary
`Commit` that requires the revision that it has read. Indexes, watches, locks and fences therefore apply as to a call.
A commit is never sent twice, so it needs no request id. Repeating a request finds the object unchanged.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

import msgspec

from quorate.objects.model.base import to_url_name
from quorate.objects.model.stored_state import StoredObject
from quorate.objects.protocol.indexes import Query
from quorate.objects.protocol.messages import READ_FIELDS, BatchResult, Catalogue, ObjectName, Problem
from quorate.objects.protocol.repair_messages import (
    MAX_WRITE_NAME_CHARS,
    DeleteRequest,
    ObjectRecord,
    RepairRefused,
    RepairResult,
    RepairUnavailable,
    RepairWork,
    ScanRequest,
    ShowRequest,
    StoredPage,
    WriteMode,
    WriteRequest,
    WriteResponse,
    WriteResult,
    names_fit_audit_record,
)
from quorate.objects.protocol.slots import key_slot
from quorate.objects.worker.repair import stored_view
from quorate.services.common.table import Row
from quorate.services.objects.eventual.coordinator import Coordinator
from quorate.services.objects.eventual.requests import EventualOptions, EventualResult, Replicas
from quorate.services.objects.execution.result import STRONG_READ, await_result
from quorate.services.objects.routing.listing import MAX_PAGE_SIZE, KeyLister
from quorate.services.objects.routing.messages import CommandOutcome, ObjectRows, ReadObjects, SubmitCommand
from quorate.services.objects.routing.shard_client import RETRY_DELAY_S, RequestLost, ShardClient, ShardGone
from quorate.services.objects.store.commands import Commit, object_key, object_slot
from quorate.services.objects.store.state import AbortReason
from quorate.services.objects.workers.client import WorkerClient
from quorate.values.plain_values import PlainState
from quorate.values.type_codecs import SerializationError

TIMEOUT_S: Final = 20.0
MAX_SCAN_BYTES: Final = 2 << 20
_QUORUM: Final = EventualOptions(Replicas.QUORUM)


class ObjectEditor:
    """Shows, changes and scans stored objects. Its methods can raise `RepairRefused` and `RepairUnavailable`."""

    def __init__(
        self,
        client: ShardClient,
        lister: KeyLister,
        worker: WorkerClient,
        eventual: Coordinator,
        find_catalogue: Callable[[str], Awaitable[Catalogue | Problem]],
    ) -> None:
        self._client: Final = client
        self._lister: Final = lister
        self._worker: Final = worker
        self._eventual: Final = eventual
        self._find_catalogue: Final = find_catalogue

    async def show(self, request: ShowRequest) -> ObjectRecord:
        async with _deadline():
            if request.stored and (stranded := await self._show_stranded(request)) is not None:
                return stranded
            target, is_eventual = await self._resolve(request.class_name, request.key)
            if is_eventual:
                record = await self._show_eventual(target, request.class_name)
            else:
                row = (await self.read_rows([target]))[target]
                record = (await run_repair(self._worker, target, row, RepairWork(request.stored))).current
        if record is None:
            raise RepairRefused(f"{request.class_name} {request.key!r} does not exist")
        return record

    async def write(self, request: WriteRequest) -> WriteResponse:
        if not names_fit_audit_record(request.objects):
            problem = f"the class names and keys of one request may have at most {MAX_WRITE_NAME_CHARS} characters"
            return WriteResponse([WriteResult("invalid", problem=problem)] * len(request.objects))
        return WriteResponse(
            await asyncio.gather(*[_result_of(self._write(each, request.mode)) for each in request.objects])
        )

    async def delete(self, request: DeleteRequest) -> WriteResponse:
        return WriteResponse([await _result_of(self._delete(request))])

    async def scan(self, request: ScanRequest) -> StoredPage:
        name = request.class_name
        after = object_key(ObjectName(name, request.after)) if request.after else b""
        async with _deadline():
            page = await self._lister.list(Query(name), after, MAX_PAGE_SIZE, STRONG_READ, TIMEOUT_S / 2)
            _raise_problem(page.result.problem)
            found = await self.read_rows([ObjectName(name, key) for key in page.keys])
        rows: dict[str, Row] = {}
        size_bytes, last_key = 0, page.keys[-1] if page.has_more else None
        for key in page.keys:
            if (row := found[ObjectName(name, key)]) is not None:
                rows[key] = row
                if (size_bytes := size_bytes + len(key) + len(row[1])) >= MAX_SCAN_BYTES:
                    last_key = key
                    break
        return StoredPage(rows, last_key, None if request.after else self._worker.schemas)

    async def read_rows(self, targets: Sequence[ObjectName]) -> dict[ObjectName, Row | None]:
        """Read each object linearizably. The caller must set a timeout."""
        client, rows = self._client, dict[ObjectName, Row | None]()
        while missing := [target for target in targets if target not in rows]:
            shard = client.owner(slot := key_slot(missing[0].key))
            wanted = tuple([target for target in missing if client.owner(key_slot(target.key)) == shard])
            with suppress(ShardGone):
                # Validating the revisions afterwards could fail forever on a busy object.
                read: ObjectRows = await client.request(shard, ReadObjects(wanted, False, needs_read_index=True))
                if read.refusal is None:
                    rows.update({each: read.rows[key] for each in wanted if (key := object_key(each)) in read.rows})
                    continue
                slot = object_slot(read.refusal.key)
            await client.on_wrong_shard(slot, shard)
        return rows

    async def _resolve(self, class_name: str, key: str) -> tuple[ObjectName, bool]:
        """Return an object's name, and whether its class is eventually consistent."""
        await self._worker.loaded.wait()
        name = to_url_name(class_name)
        catalogue = self._worker.catalogue
        if catalogue is None or name not in catalogue.type_names:
            if isinstance(found := await self._find_catalogue(name), Problem):
                raise RepairUnavailable(found.message)
            catalogue = found
        if name not in catalogue.type_names:
            raise RepairRefused(f"there is no class {class_name[:100]}; available: {', '.join(catalogue.type_names)}")
        return ObjectName(name, key), name in catalogue.eventual

    async def _show_stranded(self, request: ShowRequest) -> ObjectRecord | None:
        """Return the stored fields of an object whose code was rolled back, or None for any other object."""
        await self._worker.loaded.wait()
        target, schemas = ObjectName(name := to_url_name(request.class_name), request.key), self._worker.schemas
        if schemas is None or not schemas.stranded or (row := (await self.read_rows([target]))[target]) is None:
            return None
        stored = msgspec.msgpack.decode(row[1], type=StoredObject)
        if (stored.schema, name) not in schemas.stranded:
            return None
        try:
            state = stored_view.to_json(PlainState(bytes(stored.fields), stored.shared).fields)
        except (RecursionError, SerializationError) as error:
            raise RepairRefused(f"the stored fields have no JSON form: {error}") from error
        return ObjectRecord(
            class_name=request.class_name,
            key=request.key,
            revision=row[0],
            version=stored.version,
            stored=True,
            error=f"the object needs schema {stored.schema}, which was rolled back",
            state=state,
        )

    async def _show_eventual(self, target: ObjectName, class_name: str) -> ObjectRecord | None:
        result: EventualResult = await await_result(partial(self._eventual.submit_call, target, READ_FIELDS, _QUORUM))
        _raise_problem(result.problem)
        state = msgspec.json.decode(result.value)
        record = ObjectRecord(class_name=class_name, key=target.key, revision=result.revision, version=1, state=state)
        return record if result.revision else None

    async def _write(self, record: ObjectRecord, mode: WriteMode) -> WriteResult:
        target, is_eventual = await self._resolve(record.class_name, record.key)
        if is_eventual:
            raise RepairRefused(
                "an eventually consistent object cannot be edited or imported: call its methods, "
                f"and leave it out of an import with `jq -c 'select(.class != \"{record.class_name}\")'`"
            )
        while True:
            row = (await self.read_rows([target]))[target]
            revision = 0 if row is None else row[0]
            result = await run_repair(self._worker, target, row, RepairWork(record.stored, record))
            if result.state is None and not result.refusal:
                return WriteResult("unchanged", revision)
            if mode == "edit" or (mode == "import" and row is not None):
                if revision != record.revision:
                    return _conflict(revision, record.revision)
                if (
                    result.current is not None
                    and record.checksum not in ("", result.current.checksum)
                    and mode == "import"
                ):
                    return WriteResult("conflict", revision, "the object differs from the one that was exported")
            if result.refusal:
                raise RepairRefused(result.refusal)
            if committed := await self._commit(target, revision, result.state):
                return WriteResult("updated" if revision else "created", committed)

    async def _delete(self, request: DeleteRequest) -> WriteResult:
        target = ObjectName(to_url_name(request.class_name), request.key)
        # A stored object needs no code, so that one whose class was rolled back can be deleted.
        is_stored = (await self.read_rows([target]))[target] is not None
        if not is_stored and (await self._resolve(request.class_name, request.key))[1]:
            if request.revision is not None:
                raise RepairRefused("the deletion of an eventually consistent object cannot depend on a revision")
            result: EventualResult = await await_result(partial(self._eventual.submit_delete, target, _QUORUM))
            _raise_problem(result.problem)
            return WriteResult("deleted" if result.value == b"true" else "unchanged")
        while (row := (await self.read_rows([target]))[target]) is not None:
            if request.revision is not None and request.revision != row[0]:
                return _conflict(row[0], request.revision)
            if await self._commit(target, row[0], None):
                return WriteResult("deleted")
        return WriteResult("unchanged")

    async def _commit(self, target: ObjectName, revision: int, state: bytes | None) -> int:
        """Return the new revision, or 0 if nothing has changed and the caller must read the object again."""
        key = object_key(target)
        commit = Commit(((key, revision),), ((key, state),), deleted=(key,) if state is None else ())
        request = SubmitCommand(msgspec.msgpack.encode(commit), 1, obeys_quota=True)
        try:
            outcome: CommandOutcome = await self._client.request(self._client.owner(object_slot(key)), request, False)
        except ShardGone:
            return 0
        except RequestLost as error:
            raise RepairUnavailable(str(error)) from error
        if isinstance(outcome.result, int):
            return outcome.result
        if outcome.result is None:
            raise RepairUnavailable("the leader has changed" if outcome.rejection is None else outcome.rejection.value)
        if outcome.result.reason is AbortReason.OVER_QUOTA:
            raise RepairRefused("the storage quota is exhausted; delete some objects, or raise limits.quota_bytes")
        if outcome.result.reason is not AbortReason.CONFLICT:
            await asyncio.sleep(RETRY_DELAY_S)
        return 0


async def run_repair(worker: WorkerClient, target: ObjectName, row: Row | None, work: RepairWork) -> RepairResult:
    """Run work in a worker, without committing anything. Raises `RepairRefused` or `RepairUnavailable`."""
    result: BatchResult | None = None
    while result is None:  # The worker was restarted.
        result = await await_result(partial(worker.call, target, row, (work.as_operation(),)))
    _raise_problem(result.problem or result.results[0].problem)
    return msgspec.json.decode(result.results[0].value, type=RepairResult)


def _raise_problem(problem: Problem | None) -> None:
    if problem is not None:
        raise (RepairUnavailable if problem.code in ("unavailable", "unknown") else RepairRefused)(problem.message)


def _conflict(revision: int, expected: int) -> WriteResult:
    found = f"has revision {revision}" if revision else "does not exist"
    return WriteResult("conflict", revision, f"expected revision {expected}, but the object {found}")


async def _result_of(change: Awaitable[WriteResult]) -> WriteResult:
    try:
        async with _deadline():
            return await change
    except RepairRefused as error:
        return WriteResult("invalid", problem=str(error))
    except RepairUnavailable as error:
        return WriteResult("unknown", problem=str(error))


@asynccontextmanager
async def _deadline() -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(TIMEOUT_S):
            yield
    except TimeoutError:
        raise RepairUnavailable(f"the request did not finish within {TIMEOUT_S:g} s; see `quorate status`") from None
