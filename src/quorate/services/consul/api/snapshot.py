"""The endpoint `/v1/snapshot`, which saves and restores the data of this service only.

The first record of an archive has the store's format and a signature, and each further one is a list of rows. An
archive is held in memory, so its size is limited. `quorate snapshot` has no such limit, and covers all services.

The store checks the restored rows (`row_checks`), but a rule that it misses would let a forged archive stop every node.
A client may therefore restore only an archive that this cluster has signed. Any other needs an operator of the cluster.
"""

from __future__ import annotations

import contextlib
import hmac
from collections.abc import Iterator, Sequence
from http import HTTPStatus
from itertools import chain
from typing import Final

import msgspec

from quorate.common.runtime.scheduler import Priority
from quorate.common.runtime.steps import TURN_WORK, Steps
from quorate.net.http1.messages import AnyResponse, Response
from quorate.services.common.table import CHUNK_BYTES, CHUNK_ROWS, ROW_OVERHEAD_BYTES, Rows
from quorate.services.consul.agent.timers import Timer, Timers
from quorate.services.consul.api.blocking import Found, Scan, View
from quorate.services.consul.api.operator import as_cluster_operator
from quorate.services.consul.api.request import EMPTY, Request, Route
from quorate.services.consul.archive import ArchiveError, ArchiveReader, write_archive
from quorate.services.consul.backend import Backend, Component
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store import restore
from quorate.services.consul.store.state import State, encode
from quorate.services.consul.store.store import FORMAT_VERSION

PATH: Final = "/v1/snapshot"
MAX_ARCHIVE_BYTES: Final = 64 << 20
MAX_STATE_BYTES: Final = 512 << 20
MAX_QUOTA_RATIO: Final = 1.25
"""A snapshot may exceed the storage quota by this factor, so that one of a full store can be restored."""
MAX_PART_BYTES: Final = 256 << 10
ABANDONED_AFTER_MS: Final = 60_000
FORMAT_LINE: Final = b"Quorate's Consul store, format %d\n" % FORMAT_VERSION
_TOO_LARGE: Final = "the data is too large for this endpoint; use `quorate snapshot save`"


async def save(request: Request) -> AnyResponse:
    backend, group = request.backend, request.backend.group

    def read(state: State) -> Scan:
        request.authorizer.require("acl", "", "write")  # A snapshot contains the secrets of all tokens.
        index, signer = state.index, _create_signer(state, state.index)
        return Scan([b""], lambda view: _build_archive(view, signer, index, group.leadership.term, group.wall_ms()))

    request.authorizer.require("acl", "", "write")
    if backend.store.get(restore.SIGNING_KEY) is None and group.leadership.leader is not None:
        with contextlib.suppress(ConsulError):  # A stale snapshot must be possible without a quorum.
            await request.submit(restore.CreateSigningKey(group.random.randrange(0, 1 << 256).to_bytes(32)))
    request.require_while_open(lambda authorizer: authorizer.require("acl", "", "write"))
    return await request.read(read, can_block=False)


def _create_signer(state: State, index: int) -> hmac.HMAC | None:
    """Return the signature of an archive without its records, or None if the cluster has no key yet."""
    row = state.get(restore.SIGNING_KEY)
    return None if row is None else hmac.new(row[1], index.to_bytes(8), "sha256")


def _sign(signer: hmac.HMAC | None, record: bytes) -> None:
    if signer is not None:
        signer.update(len(record).to_bytes(8))
        signer.update(record)


def _build_archive(view: View, signer: hmac.HMAC | None, index: int, term: int, time_ms: int) -> Steps[Found]:
    # The rows share their data with the store. Encoding them twice avoids holding a copy.
    chunks, sizes = [], []
    state_bytes = 0
    for rows in _chunks(view):
        chunks.append(rows)
        record = encode(rows)
        _sign(signer, record)
        sizes.append(len(record))
        state_bytes += sizes[-1]
        if state_bytes > MAX_STATE_BYTES - MAX_PART_BYTES:
            raise ConsulError(500, _TOO_LARGE)
        yield TURN_WORK + len(rows)
    first = FORMAT_LINE + (b"" if signer is None else signer.digest())
    archive = bytearray()
    for piece in write_archive(index, term, time_ms, [len(first), *sizes], chain([first], map(encode, chunks))):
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
    restore_id = backend.new_uuid()
    try:
        index, is_signed = await _stage(request, restore_id)
        request.resolve_token()  # It may have been revoked while the parts were replicated.
        request.authorizer.require("acl", "", "write")
        with contextlib.nullcontext() if is_signed else as_cluster_operator(request, "restore a foreign snapshot"):
            await request.submit(restore.FinishRestore(restore_id, index))
    except BaseException:  # This includes the cancellation when the client disconnects.
        backend.propose(restore.AbortRestore(restore_id), lambda _: None)
        raise
    return EMPTY


async def _stage(request: Request, restore_id: str) -> tuple[int, bool]:
    """Replicate and verify the archive's records. Return the snapshot's index, and whether this cluster signed it."""
    limits, run = request.backend.config.limits, request.backend.config.scheduler.run
    size_bytes, quota_bytes = 0, request.backend.config.quota.limit_bytes
    reader = ArchiveReader(request.http.body, min(MAX_STATE_BYTES, int(MAX_QUOTA_RATIO * quota_bytes)))
    part_bytes = min(MAX_PART_BYTES, limits.request_limit_bytes() // 2)
    try:
        index = await run(reader.open(), Priority.BULK)
        first = await run(reader.next_record(), Priority.BULK)
        if first is None or not first.startswith(FORMAT_LINE):
            raise ArchiveError("failed to restore snapshot: its format is not supported by this release")
        await request.submit(restore.BeginRestore(restore_id))
        signer = _create_signer(request.backend.store, index)
        while (record := await run(reader.next_record(), Priority.BULK)) is not None:
            size_bytes += _memory_bytes(record)
            if size_bytes > MAX_QUOTA_RATIO * quota_bytes:
                message = f"it exceeds the storage quota of {quota_bytes} bytes; raise limits.quota_bytes"
                raise ConsulError(507, f"failed to restore snapshot: {message}")
            _sign(signer, record)
            for start in range(0, len(record), part_bytes):
                end = start + part_bytes
                await request.submit(restore.StageRestore(restore_id, record[start:end], end >= len(record)))
    except ArchiveError as error:
        raise ConsulError(500, str(error)) from None
    return index, signer is not None and hmac.compare_digest(signer.digest(), first[len(FORMAT_LINE) :])


def _memory_bytes(record: bytes) -> int:
    """Estimate the memory of a record's rows. The store rejects a record that is not a list of rows."""
    try:
        return len(record) + ROW_OVERHEAD_BYTES * len(msgspec.msgpack.decode(record, type=list[msgspec.Raw]))
    except msgspec.MsgspecError, RecursionError:
        return len(record)


class RestoreTimer(Component):
    """Discards the staged parts of a restore that makes no progress, as after a crash of the node that sent them."""

    watched_prefixes = (restore.STAGING,)

    def __init__(self, backend: Backend, timers: Timers) -> None:
        super().__init__(backend)
        self._timers = timers

    async def open(self) -> None:
        self.on_rows_changed(())

    def on_restored(self) -> None:
        self.on_rows_changed(())

    def on_rows_changed(self, keys: Sequence[bytes]) -> None:
        self._timers.set(restore.STAGING, None)  # Each part restarts the timer.
        if (restore_id := restore.staged_restore_id(self.backend.store)) is not None:
            timeout_ms = ABANDONED_AFTER_MS + self.backend.settings.request_timeout_ms
            self._timers.set(restore.STAGING, Timer(timeout_ms, restore.AbortRestore(restore_id)))


ROUTES: Final = (Route("GET", PATH, save), Route("PUT", PATH, restore_snapshot))
