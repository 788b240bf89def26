"""The endpoint `/v1/snapshot`, which saves and restores the data of this service only.

The first record of an archive names the store's format, and each further one is a list of rows. An archive is held in
memory, so its size is limited. `quorate snapshot` has no such limit, and covers all services.

A restore needs an operator of the cluster, because the store trusts that its rows are consistent with each other.
"""

from __future__ import annotations

from collections.abc import Iterator
from http import HTTPStatus
from itertools import chain
from typing import Final

from quorate.net.http1.messages import HandlerResult, Response
from quorate.runtime.scheduler import Priority
from quorate.runtime.steps import TURN_WORK, Steps
from quorate.services.common.table import CHUNK_BYTES, CHUNK_ROWS, Rows
from quorate.services.consul.api.blocking import Found, Scan, View
from quorate.services.consul.api.operator import as_cluster_operator
from quorate.services.consul.api.request import EMPTY, Request, Route
from quorate.services.consul.archive import ArchiveError, ArchiveReader, write_archive
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store import restore
from quorate.services.consul.store.state import State, encode
from quorate.services.consul.store.store import FORMAT_VERSION

PATH: Final = "/v1/snapshot"
MAX_ARCHIVE_BYTES: Final = 64 << 20
MAX_STATE_BYTES: Final = 512 << 20
MAX_PART_BYTES: Final = 256 << 10
_FORMAT_RECORD: Final = b"Quorate's Consul store, format %d" % FORMAT_VERSION
_TOO_LARGE: Final = "the data is too large for this endpoint; use `quorate snapshot save`"


def save(request: Request) -> HandlerResult:
    def read(state: State) -> Scan:
        request.authorizer.require("acl", "", "write")  # A snapshot contains the secrets of all tokens.
        index, group = state.index, request.backend.group
        return Scan([b""], lambda view: _build_archive(view, index, group.leadership.term, group.wall_ms()))

    return request.read(read, can_block=False)


def _build_archive(view: View, index: int, term: int, time_ms: int) -> Steps[Found]:
    # The rows share their data with the store. Encoding them twice avoids holding a copy.
    chunks, sizes = [], [len(_FORMAT_RECORD)]
    state_bytes = 0
    for rows in _chunks(view):
        chunks.append(rows)
        sizes.append(len(encode(rows)))
        state_bytes += sizes[-1]
        if state_bytes > MAX_STATE_BYTES - MAX_PART_BYTES:
            raise ConsulError(500, _TOO_LARGE)
        yield TURN_WORK + len(rows)
    archive = bytearray()
    for piece in write_archive(index, term, time_ms, sizes, chain([_FORMAT_RECORD], map(encode, chunks))):
        archive += piece
        if len(archive) > MAX_ARCHIVE_BYTES:
            raise ConsulError(500, _TOO_LARGE)
        yield TURN_WORK
    return Found(Response(HTTPStatus.OK, "application/x-gzip", bytes(archive)), index)


def _chunks(view: View) -> Iterator[Rows]:
    rows: Rows = []
    size_bytes = 0
    for key, index, data in view.scan(b""):
        if restore.is_saved(key):
            rows.append((key, index, data))
            size_bytes += len(key) + len(data)
        if len(rows) >= CHUNK_ROWS or size_bytes >= CHUNK_BYTES:
            yield rows
            rows, size_bytes = [], 0
    yield rows


async def restore_snapshot(request: Request) -> Response:
    backend = request.backend
    request.authorizer.require("acl", "", "write")
    with as_cluster_operator(request):
        restore_id = backend.new_uuid()
        try:
            index = await _stage(request, restore_id)
            await request.submit(restore.FinishRestore(restore_id, index))
        except BaseException:  # This includes the cancellation when the client disconnects.
            backend.propose(restore.AbortRestore(restore_id), lambda _: None)
            raise
    return EMPTY


async def _stage(request: Request, restore_id: str) -> int:
    """Replicate and verify the archive's records, and return the snapshot's index."""
    limits, run = request.backend.config.limits, request.backend.config.scheduler.run
    reader = ArchiveReader(request.http.body, min(MAX_STATE_BYTES, limits.quota_bytes))
    part_bytes = min(MAX_PART_BYTES, limits.max_request_bytes // 2)
    try:
        index = await run(reader.open(), Priority.BULK)
        if await run(reader.next_record(), Priority.BULK) != _FORMAT_RECORD:
            raise ArchiveError("failed to restore snapshot: its format is not supported by this release")
        await request.submit(restore.BeginRestore(restore_id))
        while (record := await run(reader.next_record(), Priority.BULK)) is not None:
            for start in range(0, len(record), part_bytes):
                end = start + part_bytes
                await request.submit(restore.StageRestore(restore_id, record[start:end], end >= len(record)))
    except ArchiveError as error:
        raise ConsulError(500, str(error)) from None
    return index


ROUTES: Final = (Route("GET", PATH, save), Route("PUT", PATH, restore_snapshot))
