"""Lets the web console's data browser list, search, query, show and delete the objects of all shards."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from typing import Final, Protocol

import msgspec

from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.common.runtime.steps import STEP_ITEMS
from quorate.net.http1.messages import BadRequestError
from quorate.objects.protocol.messages import READ_FIELDS, Catalogue, ObjectName
from quorate.objects.protocol.repair_messages import DeleteRequest, state_checksum
from quorate.objects.protocol.slots import key_slot
from quorate.services.api import ConsistencyLevel
from quorate.services.common.browse import (
    KEY_CHANGED,
    MAX_VALUE_BYTES,
    PAGE_SIZE,
    ChangeInDoubt,
    DataUnavailable,
    KeyDetails,
    ListingEntry,
    ListingPage,
    SessionOverview,
    WaitQueueView,
    as_text,
)
from quorate.services.objects.eventual.requests import EventualOptions, EventualPage, EventualResult
from quorate.services.objects.execution.result import KeyPage, ObjectReadOptions, RequestResult, await_result
from quorate.services.objects.http.common import RequestError
from quorate.services.objects.http.eventual import EventualExecutor
from quorate.services.objects.http.list_query import ListQuery
from quorate.services.objects.repair.editor import ObjectEditor
from quorate.services.objects.routing.listing import ALL_SLOTS, KeyLister, ScanFailed
from quorate.services.objects.routing.messages import ScanKeys, ScannedKeys
from quorate.services.objects.schemas.registrar import SchemaRegistrar
from quorate.services.objects.store.commands import object_key

LOCAL_READ: Final = ObjectReadOptions(ConsistencyLevel.EVENTUAL)
SEARCH_BATCH_SIZE: Final = STEP_ITEMS // 2
SCAN_TIMEOUT_S: Final = 5.0
ONE_REPLICA: Final = EventualOptions(timeout_s=SCAN_TIMEOUT_S)
END_OF_KEYS: Final = b"\xff"
"""Sorts after every row key, because those are UTF-8."""


class ObjectAccess(Protocol):
    """The operations on replicated objects that the console's data browser needs from `ObjectsRouter`."""

    @property
    def catalogue(self) -> Catalogue | None:
        """The classes and transactions of the user's code, or None until the code is loaded."""
        ...

    @property
    def eventual(self) -> EventualExecutor: ...

    @property
    def schemas(self) -> SchemaRegistrar: ...

    async def list(self, type_name: str, after_key: str, limit: int, read_options: ObjectReadOptions) -> KeyPage: ...

    async def read(self, target: ObjectName, options: ObjectReadOptions) -> RequestResult: ...


class ObjectsBrowser:
    """The `DataBrowser` of the objects service, which presents each class as a directory of objects."""

    def __init__(self, frontend: ObjectAccess, lister: KeyLister, editor: ObjectEditor, scheduler: Scheduler) -> None:
        self._editor = editor
        self._lister = lister
        self._scheduler = scheduler
        self._frontend = frontend

    async def entries(self, directory: bytes, start: bytes, search: bytes) -> ListingPage:
        if search:
            return await self._search(search, start)
        if not directory:
            type_names = () if self._frontend.catalogue is None else self._frontend.catalogue.type_names
            return ListingPage(
                [ListingEntry(f"{type_name}/", f"{type_name}/", has_value=False) for type_name in type_names]
            )
        type_name = directory.decode("utf-8", "replace").rstrip("/")
        page = await self._list(type_name, start.decode("utf-8", "replace"), PAGE_SIZE)
        entries = [ListingEntry(as_text(key.encode()), as_text(f"{type_name}/{key}".encode())) for key in page.keys]
        return ListingPage(entries, entries[-1].name if page.has_more and entries else "")

    async def query(self, text: str, start: bytes) -> ListingPage:
        type_name, _, query_string = text.partition("?")
        if (catalogue := self._frontend.catalogue) is None:
            raise DataUnavailable("this node has not loaded its classes")
        if type_name not in catalogue.type_names or type_name in catalogue.eventual:
            raise BadRequestError(f"there is no strongly consistent class {type_name[:100]}")
        try:
            query = ListQuery(type_name, query_string, catalogue, self._frontend.schemas.routes.has_newer_index)
        except RequestError as error:
            raise (BadRequestError if error.problem.code == "invalid" else DataUnavailable)(str(error)) from error
        after = start or query.after_position
        page = await self._lister.list(query.selection, after, query.limit, LOCAL_READ, SCAN_TIMEOUT_S)
        if page.result.problem is not None:
            raise DataUnavailable(page.result.problem.message)
        paths = [as_text(f"{type_name}/{key}".encode()) for key in page.keys]
        return ListingPage(
            [ListingEntry(path, path) for path in paths], as_text(page.last_position) if page.has_more else ""
        )

    def _eventual_classes(self) -> tuple[str, ...]:
        return () if self._frontend.catalogue is None else self._frontend.catalogue.eventual

    async def _list(self, type_name: str, after_key: str, limit: int) -> KeyPage | EventualPage:
        page: KeyPage | EventualPage
        if type_name in self._eventual_classes():
            page = await self._frontend.eventual.list(type_name, after_key, limit, ONE_REPLICA)
            problem = page.problem
        else:
            page = await self._frontend.list(type_name, after_key, limit, LOCAL_READ)
            problem = page.result.problem
        if problem is not None:
            raise DataUnavailable(problem.message)
        return page

    async def _search(self, search: bytes, after: bytes) -> ListingPage:
        """Return the page after the path `after` of the objects, across all classes, whose paths contain `search`."""
        matches: list[ListingEntry] = []
        async with aclosing(self._scan_paths(after)) as batches:
            async for paths in batches:
                matches += [ListingEntry(as_text(path), as_text(path)) for path in paths if search in path]
                if len(matches) > PAGE_SIZE:
                    return ListingPage(matches[:PAGE_SIZE], matches[PAGE_SIZE - 1].path)
                await self._scheduler.turn(Priority.BACKGROUND, self)
        return ListingPage(matches)

    async def _scan_paths(self, after: bytes) -> AsyncGenerator[list[bytes]]:
        """Yield the paths that follow `after` in batches. The eventually consistent classes come last."""
        last, classes = _parse_path(after), self._eventual_classes()
        start: bytes | None = after and object_key(last) + b"\0"
        if last.type_name in classes:
            start, classes = None, classes[classes.index(last.type_name) :]
        while start is not None:
            scanned = await self._scan(start, END_OF_KEYS, ALL_SLOTS)
            yield [key.replace(b"\0", b"/", 1) for key in sorted(scanned.sizes)]
            start = scanned.resume_key
        for type_name in classes:
            after_key: str | None = last.key if type_name == last.type_name else ""
            while after_key is not None:
                page = await self._list(type_name, after_key, SEARCH_BATCH_SIZE)
                yield [f"{type_name}/{key}".encode() for key in page.keys]
                after_key = page.keys[-1] if page.has_more else None

    async def _scan(self, start: bytes, end: bytes, slots: range) -> ScannedKeys:
        deadline_s = asyncio.get_running_loop().time() + SCAN_TIMEOUT_S
        try:
            return await self._lister.scan(ScanKeys(start, end, SEARCH_BATCH_SIZE, LOCAL_READ), deadline_s, slots)
        except ScanFailed as failure:
            raise DataUnavailable(str(failure)) from failure

    async def item(self, path: bytes) -> KeyDetails | None:
        target = _parse_path(path)
        if target.type_name in self._eventual_classes():
            return await self._eventual_item(path)
        key, slot = object_key(target), key_slot(target.key)
        size_bytes = (await self._scan(key, key + b"\0", range(slot, slot + 1))).sizes.get(key)
        if size_bytes is None:
            return None
        result = await self._frontend.read(target, LOCAL_READ)
        if result.problem is None:
            size_bytes = len(result.value)  # The console compares this with the value, to tell whether that was cut.
        value = as_text(result.value[:MAX_VALUE_BYTES]) if result.problem is None else None
        return KeyDetails(
            as_text(path), size_bytes, value, {"revision": result.revision}, revision=str(result.revision)
        )

    async def _eventual_item(self, path: bytes) -> KeyDetails | None:
        """Return one replica's view of an object. The size is that of its fields as JSON."""
        read = partial(self._frontend.eventual.submit_call, _parse_path(path), READ_FIELDS, ONE_REPLICA)
        result: EventualResult = await await_result(read)
        if result.problem is not None:
            raise DataUnavailable(result.problem.message)
        if not result.revision:
            return None
        value = as_text(result.value[:MAX_VALUE_BYTES])
        # Replicas have no common revision, so a checksum of 60 bits stands in for it.
        revision = str(int(state_checksum(msgspec.json.decode(result.value))[:15], 16))
        return KeyDetails(as_text(path), len(result.value), value, {}, revision=revision)

    async def wait_queues(self) -> list[WaitQueueView]:
        return []

    async def unlock(self, path: bytes, token: int) -> str | None:
        return "objects have no locks"

    async def sessions(self) -> SessionOverview:
        return SessionOverview([], 0, [])

    async def delete(self, path: bytes, revision: int) -> str | None:
        """Delete an object. For an eventually consistent one, only the caller's check of `revision` applies."""
        target = _parse_path(path)
        if target.type_name in self._eventual_classes():
            return await self._delete_eventual(target)
        # An object that the code cannot read may be shown without a revision.
        [result] = (await self._editor.delete(DeleteRequest(target.type_name, target.key, revision or None))).results
        if result.outcome == "unknown":
            raise ChangeInDoubt(result.problem)
        return KEY_CHANGED if result.outcome in ("conflict", "unchanged") else result.problem or None

    async def _delete_eventual(self, target: ObjectName) -> str | None:
        result: EventualResult = await await_result(partial(self._frontend.eventual.submit_delete, target, ONE_REPLICA))
        if result.problem is not None and result.problem.code == "unknown":
            raise ChangeInDoubt(result.problem.message)
        return None if result.problem is None else result.problem.message


def _parse_path(path: bytes) -> ObjectName:
    type_name, _, key = path.decode("utf-8", "replace").partition("/")
    return ObjectName(type_name, key)
