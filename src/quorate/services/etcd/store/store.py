"""The replicated state machine of the etcd service: keys with their history, leases, users and alarms.

The store is deterministic. `apply` depends only on the current state, the commands and the batch's timestamp.

Commands carry client requests in their original encoding. The frontend validates them, and the store decodes them. A
command that fails changes nothing, and a command that changes no key does not increment the revision.

Long operations run in steps so that they do not block the event loop. A large deletion or compare spans several calls
of `apply`, a large read returns a `PinnedRead`, and `compact_step` frees compacted versions in the background. Work is
counted and never timed, so every replica pauses a command at the same points.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from struct import error as struct_error
from typing import Final
from zlib import crc32

import msgspec
from google.protobuf.message import DecodeError

from quorate.common.runtime import format_version
from quorate.common.runtime.format_version import UndecodableCommandError
from quorate.common.runtime.steps import TURN_WORK, Steps, run_to_completion, sort_keys
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError, EtcdRequestError
from quorate.net.wire.etcd.fast_encode import bytes_field, integer_field, read_two_fields
from quorate.services.api import Cost
from quorate.services.etcd.mvcc.compaction import Compactor
from quorate.services.etcd.mvcc.costs import SORT_CHUNK_COST
from quorate.services.etcd.mvcc.encoding import encode_field
from quorate.services.etcd.mvcc.key_value import KeyVersion
from quorate.services.etcd.mvcc.keyspace import Keyspace
from quorate.services.etcd.mvcc.lease_table import (
    MAX_TTL_S,
    MIN_TTL_S,
    Lease,
    LeaseChange,
    WritePermission,
)
from quorate.services.etcd.mvcc.range import estimate_range_cost, read_range, read_small_range, revision_error
from quorate.services.etcd.mvcc.read_view import ReadView
from quorate.services.etcd.mvcc.response_parts import ResponseParts
from quorate.services.etcd.store import commands as command
from quorate.services.etcd.store.auth_store import AuthStore
from quorate.services.etcd.store.checksum import PartKind, encode_data, history_part, key_parts, lease_parts
from quorate.services.etcd.store.export import StoreExport
from quorate.services.etcd.store.growth import Growth, GrowthEstimator
from quorate.services.etcd.store.lazy_response import LazyResponse, TxnResult, WriteResult, write_response
from quorate.services.etcd.store.pinned_read import PinnedRead, RevisionPin, RevisionPins
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.snapshot import (
    FORMAT_VERSION,
    Alarm,
    LoadedState,
    SnapshotHeader,
    SnapshotLoader,
    SnapshotWriter,
)
from quorate.services.etcd.store.txn import (
    TxnExecutor,
    TxnPlan,
    TxnPlanner,
    compare_in_steps,
    count_keys,
    delete_keys,
    encode_if_complete,
    estimate_cost,
    estimate_deleted_keys,
    find_error,
    has_puts,
    is_read_only,
    sorted_lease_keys,
)

DELETE_BATCH_SIZE: Final = 2_000
"""Keys deleted per step, which takes about five milliseconds."""
FLUSHED_KEYS_PER_VERSION: Final = 2
"""Indexing this many lazily deleted keys takes as long as the compactor needs for one version."""
MAX_APPLY_COST: Final = 5_000
"""`apply` returns after the command that exceeds this cost. One unit is one key deleted or one version compared."""

TXN_BYTES_PER_COST_UNIT: Final = 64
"""Processing this many bytes of a transaction takes as long as deleting one key."""
OPERATION_COST: Final = 3
"""The minimum cost of one operation in a transaction, however small it is."""
AUTH_BYTES_PER_COST_UNIT: Final = 2 << 10
"""An auth change costs one unit per this many bytes of all users and roles, because they may all be in one large
role.
"""
MAX_ALARMS: Final = 100
"""Each member has at most two alarms, but a request may name any member ID."""


Handler = Callable[[bytes], "Result | Steps[Result]"]
"""Applies a command and returns its result, or steps that produce the result if the command is long. For a malformed
command, it raises DecodeError or `struct.error` before it changes anything.
"""


class CompactedError(Exception):
    """Raised when the requested history has been compacted. `revision` is the oldest available revision."""

    def __init__(self, revision: int) -> None:
        super().__init__(f"revisions before {revision} were compacted")
        self.revision = revision


class EtcdStore:
    """The etcd state machine, which applies replicated commands and serves reads for the frontends.

    A frontend may read at any time between two calls of `apply`. While a long command is paused, reads see the state
    before that command.
    """

    format: Final = FORMAT_VERSION

    def __init__(self) -> None:
        self.cluster_format = format_version.FIRST
        self.revision = 1
        """The revision of the last change. An empty store has revision 1."""
        self.compacted_revision = -1
        """Reads of earlier revisions are rejected. As in etcd, this is -1 before the first compaction."""
        self.time_ms = 0
        """The timestamp of the last applied batch, in Unix milliseconds."""
        self.lease_changes: list[LeaseChange] = []
        """The leases that the last call of `apply` granted or ended, in order. Empty after a restore, so use `leases`
        then.
        """
        self.alarms: tuple[Alarm, ...] = ()
        """The alarms that clients have activated explicitly, sorted."""
        self._accepts_puts = True
        """False while a NOSPACE alarm is active."""
        self.is_halted = False
        """True while a CORRUPT alarm is active. The store and the frontends reject requests until it is deactivated."""
        self._lease_epoch = 0
        """The number of leases granted so far."""
        self.auth_store: Final = AuthStore()
        self._keyspace = Keyspace()
        self._compactor = Compactor(self._keyspace)
        self._pins = RevisionPins()
        self.delete_batch_size = DELETE_BATCH_SIZE
        """A command that deletes more keys takes several calls of `apply`. This must be the same on every replica."""
        self._paused_command: Steps[Result] | None = None
        """The remaining steps of a long command that `apply` has started."""
        self._apply_cost = 0
        """The cost of the current call of `apply`, in the units of `MAX_APPLY_COST`."""
        self._snapshot_open = False
        self.released_bytes = 0
        """Total size of the versions that compactions and installed snapshots have discarded. Not replicated."""
        self._handlers: Final[dict[bytes, Handler]] = {
            command.PUT: self._put,
            command.DELETE_RANGE: self._delete_range,
            command.TXN: self._txn,
            command.COMPACT: self._compact,
            command.GRANT: self._grant,
            command.REVOKE: self._revoke,
            command.EXPIRE: self._expire,
            command.AUTH: self._apply_auth_change,
            command.AS_USER: self._apply_ignoring_user,
            command.ALARM: self._alarm,
        }

    # --- the replicated state machine (the generic `Store` protocol) ----------------------------------------

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[Result]:
        """Apply a batch of commands, or a prefix of it, and return a result for each completed command.

        The caller must pass the remaining commands again. Invalid requests produce error results and never raise. A
        long command starts only in a call that has no other results, so code that handles results never sees it partly
        applied.
        """
        self.time_ms = time_ms
        self.lease_changes = []
        self._apply_cost = 0
        handlers = self._handlers
        results: list[Result] = []
        if self._paused_command is not None:
            if (result := self._advance_command(self._paused_command)) is None:
                return results
            results.append(result)
            commands = commands[1:]
        if self.is_halted:
            return results + self._apply_while_halted(commands)
        puts: list[tuple[bytes, bytes]] = []
        """The keys and values of consecutive puts without options, which are applied as one batch."""
        auth_store = self.auth_store
        for raw_command in commands:
            permissions = None
            if auth_store.enabled:
                permissions, raw_command = auth_store.unwrap_command(raw_command)
            kind = raw_command[:1]
            if kind == command.PUT:
                plain_put = read_two_fields(raw_command, 1)
                if plain_put is not None and (permissions is None or permissions.may_write(plain_put[0])):
                    puts.append(plain_put)
                    continue
            if puts:
                results += self._put_batch(puts)
                puts = []
            handler = handlers.get(kind)
            if handler is None:
                raise UndecodableCommandError(f"unknown etcd command {kind!r}")
            try:
                if permissions is not None:
                    permissions.check_command(raw_command, self.has_unwritable_key)
                outcome = handler(raw_command)
            except DecodeError, struct_error:
                self.check_commands([raw_command])
                outcome = self._reject(EtcdError.MALFORMED)
            except EtcdRequestError as rejection:
                self.check_commands([raw_command])
                outcome = self._reject(rejection.error)
            if not isinstance(outcome, Result):
                if results or (result := self._advance_command(outcome)) is None:
                    return results
                outcome = result
            results.append(outcome)
            if self._apply_cost > MAX_APPLY_COST:
                return results
        if puts:
            results += self._put_batch(puts)
        return results

    def is_cleanup(self, raw_command: bytes) -> bool:
        """Implement `ShrinkableStore`. A quota accepts these commands even at its hard limit.

        As in etcd, they include changes to permissions and alarms, which an operator may need before deleting keys.
        """
        data = self.auth_store.unwrap_command(raw_command)[1]
        if data[:1] != command.TXN:
            return data[:1] not in (command.PUT, command.GRANT)
        try:
            return not has_puts(pb.TxnRequest.FromString(data[1:]))
        except DecodeError:
            return False

    def check_commands(self, commands: Sequence[bytes]) -> None:
        """Raise `UndecodableCommandError` if a command has an unknown kind or the wrong fixed size.

        Protobuf bodies are not checked, because they come from clients. `apply` returns an error result for a malformed
        one.
        """
        for raw_command in commands:
            kind = raw_command[:1]
            if kind == command.AS_USER:
                raw_command = self.auth_store.unwrap_command(raw_command)[1]
                kind = raw_command[:1]
            if kind == command.PUT:
                continue
            if kind not in self._handlers or kind == command.AS_USER:
                raise UndecodableCommandError(f"unknown etcd command {kind!r}")
            if kind == command.AUTH and not self.auth_store.is_known_change(raw_command[1:2]):
                raise UndecodableCommandError(f"unknown etcd auth command {raw_command[1:2]!r}")
            if (body := command.FIXED_BODIES.get(kind)) is not None and len(raw_command) != 1 + body.size:
                raise UndecodableCommandError(
                    f"etcd command {kind!r} has {len(raw_command)} bytes, expected {1 + body.size}"
                )

    def _apply_while_halted(self, commands: Sequence[bytes]) -> list[Result]:
        """Reject commands with CORRUPT, up to the first alarm command that is applied, which may end the halt."""
        self.check_commands(commands)
        results: list[Result] = []
        auth_store = self.auth_store
        for raw_command in commands:
            permissions, bare_command = (
                auth_store.unwrap_command(raw_command)
                if auth_store.enabled or raw_command[:1] == command.AS_USER
                else (None, raw_command)
            )
            if bare_command[:1] != command.ALARM:
                results.append(self._reject(EtcdError.CORRUPT))
                continue
            try:
                if permissions is not None and auth_store.enabled:
                    permissions.check_command(bare_command, self.has_unwritable_key)
                return [*results, self._alarm(bare_command)]
            except DecodeError:
                results.append(self._reject(EtcdError.MALFORMED))
            except EtcdRequestError as rejection:
                results.append(self._reject(rejection.error))
        return results

    def _advance_command(self, steps: Steps[Result]) -> Result | None:
        """Run one step of a long command. Return its result if it has finished, or None otherwise."""
        try:
            self._apply_cost += next(steps)
        except StopIteration as stop:
            self._paused_command = None
            result: Result = stop.value
            return result
        self._paused_command = steps
        return None

    def snapshot(self) -> SnapshotWriter:
        """Start a snapshot of the current state. The compactor pauses until the writer is closed or exhausted."""
        assert not self._snapshot_open, "a snapshot is already open"
        self._snapshot_open = True
        header = SnapshotHeader(
            FORMAT_VERSION,
            self.revision,
            self.compacted_revision,
            self.time_ms,
            self._lease_epoch,
            self.size_bytes,
            len(self.leases),
            self._keyspace.history.count,
            self._compactor.revision,
            self._compactor.kept_count,
            self.auth_store.state,
            len(self.auth_store.users) + len(self.auth_store.roles),
            self.alarms,
        )
        return SnapshotWriter(header, self._keyspace, self.auth_store, self._on_snapshot_closed)

    def _on_snapshot_closed(self) -> None:
        self._snapshot_open = False

    def restore(self) -> SnapshotLoader:
        """Return a loader that replaces the store's state once it has read a complete snapshot."""
        return SnapshotLoader(self.install)

    def install(self, state: LoadedState) -> None:
        """Replace the store's state with `state`."""
        self.released_bytes += self.size_bytes
        self.revision = state.revision
        self.compacted_revision = state.compacted_revision
        self.time_ms = state.time_ms
        self.lease_changes = []
        self._lease_epoch = state.lease_epoch
        self._set_alarms(state.alarms)
        self._keyspace = state.keyspace
        self._compactor = state.compactor
        self._paused_command = None
        self.auth_store.load(state.auth_state, state.users, state.roles)

    def current_revision(self) -> int:
        return self.revision

    def prepare_restore(self, revision_bump: int) -> None:
        """Advance the revision and mark it compacted, as `etcdutl snapshot restore` does.

        Every watch that resumes from an earlier revision is then cancelled as compacted. Keys keep their revisions.
        """
        if revision_bump:
            run_to_completion(self._set_compacted_revision(self.revision))
            self.revision = self.compacted_revision = self.revision + revision_bump
            self._keyspace.sizes.skip_to(self.revision)

    def checksum_parts(self) -> Iterator[bytes]:
        """Yield the parts of the keys, of the history up to the current revision, of the leases and of the users."""
        encode = msgspec.msgpack.encode
        yield from map(encode, key_parts(self._keyspace))
        revision, offset, last_revision = 1, 0, self.revision
        while 0 < revision <= last_revision:
            if revision < self.compacted_revision:
                revision, offset = self.compacted_revision, 0
            part, revision, offset = history_part(self._keyspace, self.compacted_revision, revision, offset)
            yield encode(part)
        yield from map(encode, lease_parts(self._keyspace))
        yield encode((PartKind.AUTH, b"", []))

    def checksum(self, part: bytes) -> int:
        """Return a CRC-32 of one part of the current state, combined with counters that reflect every change."""
        counters = (
            self.revision,
            self.compacted_revision,
            self.time_ms,
            self._lease_epoch,
            self.size_bytes,
            len(self.leases),
            self.alarms,
        )
        decoded = msgspec.msgpack.decode(part, type=tuple[PartKind, bytes, list[int]])
        if decoded[0] is PartKind.AUTH:
            data = self.auth_store.digest()
        else:
            data = encode_data(self._keyspace, self.compacted_revision, decoded)
        return crc32(data, crc32(msgspec.msgpack.encode(counters)))

    def stored_credentials(self) -> tuple[str, ...]:
        """Implement `ProtectableStore`."""
        return (f"etcd.users-at-revision-{self.auth_store.revision}",) if self.auth_store.enabled else ()

    def stats(self) -> dict[str, int]:
        return {
            "keys": len(self._keyspace.live_keys),
            "versions": self._keyspace.history.count,
            "revision": self.revision,
            "compacted_revision": self.compacted_revision,
            "size_bytes": self.size_bytes,
            "leases": len(self.leases),
        }

    # --- reads --------------------------------------------------------------------------------

    @property
    def leases(self) -> Mapping[int, Lease]:
        """The active leases by ID."""
        return self._keyspace.leases

    @property
    def size_bytes(self) -> int:
        """The size of the keys and leases, including history and overhead. It is the same on every replica."""
        return self._keyspace.sizes.total_bytes

    @property
    def live_bytes(self) -> int:
        """The size without history. It includes the values of a large deletion until the key index has caught up."""
        return self._keyspace.sizes.live_bytes()

    def revision_keeping(self, history_bytes: int) -> int:
        """Return the first revision at which a compaction leaves at most `history_bytes` of history."""
        return min(self._keyspace.sizes.revision_keeping(history_bytes), self.revision)

    @property
    def entry_count(self) -> int:
        """The number of live keys and leases."""
        return len(self._keyspace.live_keys) + len(self._keyspace.leases)

    @property
    def version_count(self) -> int:
        """The number of versions in the history."""
        return self._keyspace.history.count

    def estimate_cost(self, request: pb.TxnRequest) -> Cost | None:
        """Estimate the cost of applying a transaction now (see `txn.estimate_cost`)."""
        return estimate_cost(self._keyspace, request)

    def estimate_growth(self, raw_command: bytes) -> Growth:
        """Estimate the growth by a command that is not a cleanup. Raises `EtcdRequestError` if it is forbidden."""
        permissions, data = self.auth_store.unwrap_command(raw_command)
        if permissions is not None and self.auth_store.enabled:
            # Otherwise the quota's decision would reveal the existence and size of a forbidden key.
            permissions.check_command(data, self.has_unwritable_key)
        return GrowthEstimator(self._keyspace).estimate(data)

    def get(self, key: bytes) -> Result:
        """Read one key at the current revision with no options. This is the fast path for the most common read."""
        keyspace = self._keyspace
        version = keyspace.latest(key) if self._paused_command is None else keyspace.get_at(key, self.revision)
        if version is None:
            return Result(self.revision, b"")
        return Result(self.revision, encode_field(b"\x12", version) + b"\x20\x01")

    def range(self, request: pb.RangeRequest) -> Result:
        """Execute a range request without pausing. The result has a body, or a COMPACTED or FUTURE_REVISION error."""
        outcome = self.serve_range(request)
        return outcome if isinstance(outcome, Result) else outcome.finish()

    def serve_range(self, request: pb.RangeRequest) -> Result | PinnedRead:
        """Return the result directly for a small range at the current revision, or a `PinnedRead` for any other."""
        if request.range_end and not request.revision and self._paused_command is None:
            body = read_small_range(self._keyspace, request)
            if body is not None:
                return Result(self.revision, body)
        return self.read(request)

    def read(self, request: pb.RangeRequest) -> PinnedRead:
        """Return an incremental range read. Unless the request names a revision, it reads the one at its first step."""
        return PinnedRead(partial(self._range, request), estimate_range_cost(self._keyspace, request))

    def view_at(self, revision: int) -> ReadView:
        """Return a view that pins nothing. It is valid until `compacted_revision` exceeds `revision`."""
        return ReadView(self._keyspace, revision)

    def _range(self, request: pb.RangeRequest, parts: ResponseParts) -> Steps[Result]:
        current_revision = self.revision
        error = revision_error(request.revision, current_revision, self.compacted_revision)
        if error is not None:
            return self._reject(error)
        revision = request.revision if request.revision > 0 else current_revision
        steps = read_range(ReadView(self._keyspace, revision), request, parts)
        cost = next(steps, None)
        if cost is not None:
            # Most reads finish without pausing. This one pauses, so it must pin its revision.
            _pin = self._pins.pin(revision)
            yield cost
            yield from steps
        return Result(current_revision, b"")

    def txn(self, request: pb.TxnRequest) -> PinnedRead:
        """Return an incremental read for a read-only transaction, which needs a read index but no log entry."""
        assert is_read_only(request)
        return PinnedRead(partial(self._read_txn, request))

    def _read_txn(self, request: pb.TxnRequest, parts: ResponseParts) -> Steps[Result]:
        while self._paused_command is not None:
            yield TURN_WORK
        start_cost = self._apply_cost
        result = self._transact(request)
        if not isinstance(result, Result):
            yield self._apply_cost - start_cost
            result = yield from result
            start_cost = self._apply_cost
        if result.lazy_response is None:
            if result.body:
                parts.append(result.body)
            return Result(result.revision, b"", result.error)
        pin = self._pin_for(result.lazy_response)
        yield self._apply_cost - start_cost
        return (yield from self._write_response(self._keyspace, result.revision, result.lazy_response, pin, parts))

    def build_response(self, result: Result) -> PinnedRead:
        """Return an incremental read that encodes the body of a result that has a `lazy_response`.

        Call this right after the `apply` that returned the result, before the store is changed or compacted again. The
        revisions that the response needs are not pinned until this call.
        """
        assert result.lazy_response is not None
        pin = self._pin_for(result.lazy_response)
        return PinnedRead(partial(self._write_response, self._keyspace, result.revision, result.lazy_response, pin))

    def _pin_for(self, response: LazyResponse) -> RevisionPin | None:
        return None if response.oldest_revision is None else self._pins.pin(response.oldest_revision)

    @staticmethod
    def _write_response(
        keyspace: Keyspace, revision: int, response: LazyResponse, _pin: RevisionPin | None, parts: ResponseParts
    ) -> Steps[Result]:
        """Encode a lazy response. The generator holds `_pin` until it finishes or is dropped."""
        yield from write_response(keyspace, response, parts)
        return Result(revision, b"")

    def changes_since(self, from_revision: int) -> Iterator[KeyVersion]:
        """Iterate over all changes from `from_revision` to the current revision, in order.

        Starting at any revision is cheap. The iterator is invalid after `apply` or `compact_step`, so call this method
        again to continue. The changes of the compacted revision itself are still complete.

        Raises:
            CompactedError: `from_revision` is before the compacted revision. This is raised by the call itself, not on
                the first iteration.
        """
        if from_revision < self.compacted_revision:
            raise CompactedError(self.compacted_revision)
        return self._keyspace.retained_versions(from_revision, self.compacted_revision)

    def changes_slice(self, from_revision: int, start: int, count: int) -> list[KeyVersion]:
        """Return up to `count` items of `changes_since`, from offset `start`. Raise `CompactedError` as it does."""
        if from_revision < self.compacted_revision:
            raise CompactedError(self.compacted_revision)
        return self._keyspace.history.read_slice(from_revision, start, start + count)

    def applied_changes(self, from_revision: int) -> Iterator[KeyVersion]:
        """Iterate over the changes that the last `apply` made, even if the same batch also compacted them."""
        return self._keyspace.history.since(from_revision)

    def get_at(self, key: bytes, revision: int) -> KeyVersion | None:
        """Return the version of `key` at `revision`, or None if it did not exist.

        Raise `CompactedError` if compacted.
        """
        if revision < self.compacted_revision:
            raise CompactedError(self.compacted_revision)
        return self._keyspace.get_at(key, revision)

    def keys(self, start: bytes, end: bytes | None, limit: int) -> list[bytes]:
        """Return the first `limit` live keys of a range. A paused deletion may already have removed some keys."""
        return self._keyspace.live_keys.take(start, end, limit)

    def count(self, start: bytes, end: bytes | None) -> int:
        """Return the number of live keys from `start` up to `end`, which is exclusive, or None for no bound."""
        return self._keyspace.live_keys.count(start, end)

    def lease_keys(self, lease: Lease) -> Steps[list[bytes]]:
        """Return the sorted keys of `lease` as of the first step, regardless of later writes."""
        _pin = self._pins.pin(self.revision)
        return (yield from sort_keys(self._keyspace.lease_keys(lease, self.revision), SORT_CHUNK_COST))

    def has_unwritable_key(self, lease_id: int, writer: WritePermission) -> bool:
        """Return whether the lease exists and has a key that `writer` may not write."""
        lease = self.leases.get(lease_id)
        return lease is not None and self._keyspace.has_unwritable_key(lease, writer, self.revision)

    def version_before(self, version: KeyVersion) -> KeyVersion | None:
        """Return the `prev_kv` for an event: the key's version one revision earlier, or None if absent or compacted."""
        revision = version.mod_revision - 1
        return self._keyspace.get_at(version.key, revision) if revision >= self.compacted_revision else None

    def export(self) -> StoreExport:
        """Return a view of the whole current state that can be read incrementally."""
        return StoreExport(self._keyspace, self.auth_store, self.revision, self.compacted_revision, self._pins.pin(0))

    # --- background maintenance -----------------------------------------------------------------------------

    def compact_step(self, max_versions: int) -> bool:
        """Free the memory of compacted versions, visiting up to `max_versions`. Return True if work remains.

        Pending lazy deletions are applied to the index first. The progress of neither task is observable to clients.
        While a long command is paused, this does nothing and returns False. It frees no versions while a snapshot is
        open, and none that a read in progress still needs.
        """
        if self._paused_command is not None:
            return False
        if self._keyspace.flush_lazy_deletes(FLUSHED_KEYS_PER_VERSION * max_versions):
            return True
        if self._snapshot_open:
            return False
        return self._compactor.step(max_versions, self._pins.min_revision(self.compacted_revision))

    def digest(self) -> str:
        """Return a SHA-256 digest of the whole state, independent of the compactor's progress. This is slow."""
        counters = (self.revision, self.compacted_revision, self.time_ms, self._lease_epoch, self.size_bytes)
        hasher = hashlib.sha256(repr((counters, self.alarms)).encode())
        hasher.update(self.auth_store.digest())
        for lease_id, lease in sorted(self.leases.items()):
            keys = sorted(self._keyspace.lease_keys(lease, self.revision))
            hasher.update(repr((lease_id, lease.ttl_s, lease.epoch, keys)).encode())
        for version in self._keyspace.retained_versions(0, self.compacted_revision):
            hasher.update(repr(version).encode())
        return hasher.hexdigest()

    # --- key-value commands ---------------------------------------------------------------------------------

    def _reject(self, error: EtcdError) -> Result:
        return Result(self.revision, b"", error)

    def _end_revision(self) -> None:
        """Make the revision that was just written the current one."""
        self._keyspace.sizes.end_revision()
        self.revision += 1

    def _put_batch(self, puts: Sequence[tuple[bytes, bytes]]) -> list[Result]:
        """Apply plain puts, each in its own revision. Most commands take this path, in large batches."""
        if not self._accepts_puts:
            return [self._reject(EtcdError.NO_SPACE)] * len(puts)
        first_revision = self.revision + 1
        self._keyspace.put_batch(puts, first_revision)
        self.revision += len(puts)
        return [Result(revision, b"") for revision in range(first_revision, self.revision + 1)]

    def _put(self, raw_command: bytes) -> Result:
        """Apply a put that has options or an encoding that the fast path does not recognize."""
        request = pb.PutRequest.FromString(raw_command[1:])
        key, value, lease = request.key, request.value, request.lease
        keyspace = self._keyspace
        if not self._accepts_puts:
            return self._reject(EtcdError.NO_SPACE)
        if lease and lease not in keyspace.leases:
            return self._reject(EtcdError.LEASE_NOT_FOUND)
        previous = None
        if request.prev_kv or request.ignore_value or request.ignore_lease:
            previous = keyspace.latest(key)
            if previous is None:
                if request.ignore_value or request.ignore_lease:
                    return self._reject(EtcdError.KEY_NOT_FOUND)
            else:
                value = previous.value if request.ignore_value else value
                lease = previous.lease if request.ignore_lease else lease
        keyspace.put(key, value, lease, self.revision + 1)
        self._end_revision()
        if previous is None or not request.prev_kv:
            return Result(self.revision, b"")
        return self._lazy_result(
            LazyResponse(self.revision - 1, 1, WriteResult(2, self.revision, b"", [previous]), None)
        )

    def _lazy_result(self, response: LazyResponse) -> Result:
        return Result(response.base_revision + bool(response.change_count), b"", lazy_response=response)

    def _delete_range(self, raw_command: bytes) -> Result | Steps[Result]:
        request = pb.DeleteRangeRequest.FromString(raw_command[1:])
        return self._run_or_defer(self._delete(request), count_keys(self._keyspace, request))

    def _delete(self, request: pb.DeleteRangeRequest) -> Steps[Result]:
        executor = TxnExecutor(self._keyspace, self.revision, self.delete_batch_size)
        write_result = yield from executor.delete(request)
        if executor.change_count:
            self._end_revision()
        if not (write_result.prev_versions or write_result.deleted_keys):
            return Result(self.revision, write_result.encoded_fields)
        return self._lazy_result(executor.make_response(write_result))

    def _run_or_defer(self, steps: Steps[Result], delete_count: int) -> Result | Steps[Result]:
        """Run `steps` to completion if they delete few keys. Otherwise return them for `apply` to run incrementally."""
        if delete_count > self.delete_batch_size:
            return steps
        self._apply_cost += delete_count
        return run_to_completion(steps)

    def _txn(self, raw_command: bytes) -> Result | Steps[Result]:
        request = pb.TxnRequest.FromString(raw_command[1:])
        self._apply_cost += len(raw_command) // TXN_BYTES_PER_COST_UNIT
        if not self._accepts_puts and has_puts(request):
            return self._reject(EtcdError.NO_SPACE)
        return self._transact(request)

    def _transact(self, request: pb.TxnRequest) -> Result | Steps[Result]:
        """Evaluate and execute a transaction. Large compares run in steps."""
        planner = TxnPlanner(self._keyspace)
        try:
            plan = planner.plan(request)
        except EtcdRequestError as rejection:
            if rejection.error is EtcdError.TOO_MUCH_TO_COMPARE:
                return self._transact_in_steps(request)
            return self._reject(rejection.error)
        finally:
            self._apply_cost += planner.compare_cost + OPERATION_COST * planner.operations
        return self._execute(plan, self.revision)

    def _transact_in_steps(self, request: pb.TxnRequest) -> Steps[Result]:
        """Evaluate a transaction's compares in steps, and then execute it.

        Commands can be applied between the steps of a read-only transaction, so this pins one revision and reads only
        that.
        """
        keyspace, revision = self._keyspace, self.revision
        _pin = self._pins.pin(revision)
        try:
            outcomes = yield from compare_in_steps(ReadView(keyspace, revision), request)
            plan = TxnPlanner(keyspace, iter(outcomes)).plan(request)
        except EtcdRequestError as rejection:
            return self._reject(rejection.error)
        # If a snapshot replaced the state during a read-only transaction, start again.
        outcome = self._execute(plan, revision) if keyspace is self._keyspace else self._transact_in_steps(request)
        return outcome if isinstance(outcome, Result) else (yield from outcome)

    def _execute(self, plan: TxnPlan, revision: int) -> Result | Steps[Result]:
        error = find_error(self._keyspace, plan, revision, self.compacted_revision)
        if error is not None:
            return self._reject(error)
        executor = TxnExecutor(self._keyspace, revision, self.delete_batch_size)
        if not plan.may_pause:
            return self._finish_txn(executor, executor.run(plan))
        return self._run_or_defer(self._run_in_steps(executor, plan), estimate_deleted_keys(self._keyspace, plan))

    def _run_in_steps(self, executor: TxnExecutor, plan: TxnPlan) -> Steps[Result]:
        txn_result = yield from executor.run_in_steps(plan)
        return self._finish_txn(executor, txn_result)

    def _finish_txn(self, executor: TxnExecutor, txn_result: TxnResult) -> Result:
        if executor.change_count:
            self._end_revision()
        body = encode_if_complete(txn_result)
        if body is not None:
            return Result(executor.revision, body)
        return self._lazy_result(executor.make_response(txn_result))

    def _compact(self, raw_command: bytes) -> Result | Steps[Result]:
        revision = pb.CompactionRequest.FromString(raw_command[1:]).revision
        if revision <= self.compacted_revision:
            return self._reject(EtcdError.COMPACTED)
        if revision > self.revision:
            return self._reject(EtcdError.FUTURE_REVISION)
        steps = self._set_compacted_revision(revision)
        return steps if self._keyspace.has_lazy_deletes() else run_to_completion(steps)

    def _set_compacted_revision(self, revision: int) -> Steps[Result]:
        # The reclaimable size is only known once all lazy deletions have been applied to the index.
        while self._keyspace.flush_lazy_deletes(self.delete_batch_size):
            yield self.delete_batch_size
        self.compacted_revision = revision
        before_bytes = self.size_bytes
        self._keyspace.sizes.compact(revision)
        self.released_bytes += before_bytes - self.size_bytes
        return Result(self.revision, b"")

    # --- users and roles ----------------------------------------------------------------------

    def _apply_auth_change(self, raw_command: bytes) -> Result:
        self.check_commands([raw_command])
        self._apply_cost += 1 + self.auth_store.total_bytes // AUTH_BYTES_PER_COST_UNIT
        return Result(self.revision, b"", self.auth_store.apply(raw_command[1:]))

    def _apply_ignoring_user(self, raw_command: bytes) -> Result | Steps[Result]:
        """Apply a command that has a user prefix because authentication was still enabled when it was proposed."""
        self.check_commands([raw_command])
        _, raw_command = self.auth_store.unwrap_command(raw_command)
        return self._handlers[raw_command[:1]](raw_command)

    # --- alarms -------------------------------------------------------------------------------

    def _alarm(self, raw_command: bytes) -> Result:
        """Activate or deactivate an alarm.

        The response contains the alarm if it is now active or was just deactivated.
        """
        request = pb.AlarmRequest.FromString(raw_command[1:])
        # End this call of `apply`, so that the next one checks whether the store is halted.
        self._apply_cost = MAX_APPLY_COST + 1
        alarm = (request.memberID, request.alarm)
        if request.action == pb.AlarmRequest.ACTIVATE and request.alarm in (pb.NOSPACE, pb.CORRUPT):
            if len(self.alarms) >= MAX_ALARMS:
                return self._reject(EtcdError.TOO_MANY_REQUESTS)
            self._set_alarms(tuple(sorted({*self.alarms, alarm})))
        elif request.action == pb.AlarmRequest.DEACTIVATE and alarm in self.alarms:
            self._set_alarms(tuple(active for active in self.alarms if active != alarm))
        else:
            return Result(self.revision, b"")
        return Result(self.revision, bytes_field(2, integer_field(1, alarm[0]) + integer_field(2, alarm[1])))

    def _set_alarms(self, alarms: tuple[Alarm, ...]) -> None:
        self.alarms = alarms
        self.is_halted = any(kind == pb.CORRUPT for _, kind in alarms)
        self._accepts_puts = all(kind != pb.NOSPACE for _, kind in alarms)

    # --- leases -------------------------------------------------------------------------------

    def _grant(self, raw_command: bytes) -> Result:
        lease_id, ttl_s = command.GRANT_BODY.unpack(raw_command[1:])
        if not self._accepts_puts:
            return self._reject(EtcdError.NO_SPACE)
        if not lease_id:
            return self._reject(EtcdError.LEASE_NOT_FOUND)
        if ttl_s > MAX_TTL_S:
            return self._reject(EtcdError.LEASE_TTL_TOO_LARGE)
        if lease_id in self.leases:
            return self._reject(EtcdError.LEASE_EXISTS)
        self._lease_epoch += 1
        lease = Lease(lease_id, max(ttl_s, MIN_TTL_S), self._lease_epoch)
        self._keyspace.add_lease(lease)
        self.lease_changes.append(LeaseChange(lease, True))
        return Result(self.revision, integer_field(2, lease_id) + integer_field(3, lease.ttl_s))

    def _revoke(self, raw_command: bytes) -> Result | Steps[Result]:
        (lease_id,) = command.REVOKE_BODY.unpack(raw_command[1:])
        lease = self.leases.get(lease_id)
        if lease is None:
            return self._reject(EtcdError.LEASE_NOT_FOUND)
        return self._end_lease(lease)

    def _expire(self, raw_command: bytes) -> Result | Steps[Result]:
        lease_id, epoch = command.EXPIRE_BODY.unpack(raw_command[1:])
        lease = self.leases.get(lease_id)
        if lease is None or lease.epoch != epoch:
            return Result(self.revision, b"")
        return self._end_lease(lease)

    def _end_lease(self, lease: Lease) -> Result | Steps[Result]:
        return self._run_or_defer(self._delete_lease(lease), len(lease.keys))

    def _delete_lease(self, lease: Lease) -> Steps[Result]:
        keyspace = self._keyspace
        keys = yield from sorted_lease_keys(keyspace, lease, self.revision)
        yield from delete_keys(keyspace, keys, self.revision + 1, self.delete_batch_size, False)
        if keys:
            self._end_revision()
        keyspace.remove_lease(lease)
        self.lease_changes.append(LeaseChange(lease, False))
        return Result(self.revision, b"")
