"""The replicated state of the etcd service: keys with their history, and leases.

Pure and deterministic: `apply` reads nothing but the store, the commands and the time.

Commands carry clients' requests as they came, so they are decoded here; the door has checked them.  What fails changes
nothing, and what changes nothing takes no revision.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import accumulate
from struct import error as struct_error
from typing import Final
from zlib import crc32

import msgspec
from google.protobuf.message import DecodeError

from quorate.runtime import format_version
from quorate.runtime.steps import Steps, finish, sort_keys
from quorate.services.etcd.mvcc.compaction import Sweep
from quorate.services.etcd.mvcc.costs import PIECE, SORTING_COST
from quorate.services.etcd.mvcc.key_value import VERSION_OVERHEAD_BYTES, Version, encode_key_value
from quorate.services.etcd.mvcc.keyspace import Keyspace
from quorate.services.etcd.mvcc.lease_table import (
    MAX_TTL_S,
    MIN_TTL_S,
    Lease,
    LeaseChange,
    Writer,
)
from quorate.services.etcd.mvcc.range import expected_cost, read_few, read_range, revision_error
from quorate.services.etcd.mvcc.read_view import View
from quorate.services.etcd.mvcc.response_parts import Parts
from quorate.services.etcd.store import commands as command
from quorate.services.etcd.store.auth_store import Accounts
from quorate.services.etcd.store.export import Export
from quorate.services.etcd.store.lazy_response import Answer, Changed, write
from quorate.services.etcd.store.pinned_read import Pin, Pins, Reading
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.snapshot import FORMAT_VERSION, Alarm, Head, Loaded, SnapshotLoader, SnapshotWriter
from quorate.services.etcd.store.txn import (
    Cost,
    Plan,
    Planner,
    Run,
    compare_in_steps,
    count_keys,
    delete_keys,
    deleted_keys,
    estimate_cost,
    find_error,
    is_read_only,
    put_bytes,
    sorted_keys_of,
)
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError, Refusal
from quorate.wire.etcd.fast_encode import bytes_field, integer_field, read_two_fields, varint

DELETED_AT_ONCE: Final = 2_000
"""Keys: about five milliseconds."""
SETTLED_FOR_ONE: Final = 2
"""Keys of a large deletion that the index hears of in the time in which a sweep looks at one version."""
APPLIED_AT_ONCE: Final = 5_000
"""A call of `apply` ends with the command that passes this: keys deleted, versions compared."""

APPLIED_BYTES: Final = 64
"""Of a transaction, that take as long as a key that is deleted."""
OPERATION_COST: Final = 3
"""An operation of a transaction takes as long as so many keys that are deleted, however small it is."""
ACCOUNTS_BYTES: Final = 2 << 10
"""Of all users and roles, for which a change of one counts as a key that is deleted: there may be one large role."""
MAX_ALARMS: Final = 100
"""Members have two each at most, but anybody may name others."""

_PART_KEYS: Final = 500
_PART_BYTES: Final = 1 << 20
"""Of values, beyond which a part gets no more keys."""
_ACCOUNTS_PART: Final = bytes(2)

Handler = Callable[[bytes], "Result | Steps[Result]"]
"""(command) -> result, or steps to it where it takes long.  Raises DecodeError or struct.error before it changes
anything."""


class Compacted(Exception):
    """The history that was asked for is gone up to `revision`."""

    def __init__(self, revision: int) -> None:
        super().__init__(f"revisions before {revision} were compacted")
        self.revision = revision


class Store:
    """The state machine, and what its doors read of it.

    A door may read at any time between two calls of `apply`.  Amid a long command it reads what was before it.
    """

    format: Final = FORMAT_VERSION

    def __init__(self, quota_bytes: int = 2 << 30) -> None:
        """`quota_bytes`: of this node, for its doors to look at.  What is applied does not depend on it."""
        self.common_format = format_version.FIRST
        self.quota_bytes: Final = quota_bytes
        self.revision = 1
        """Of the last change.  1 is the empty store's."""
        self.compacted_revision = -1
        """Reads before it are refused; -1 where nothing was ever compacted, as in etcd."""
        self.time_ms = 0
        """Of the last batch applied: Unix milliseconds."""
        self.lease_changes: list[LeaseChange] = []
        """What the last call of `apply` granted and ended, in its order; empty after a restore (look at `leases`)."""
        self.alarms: tuple[Alarm, ...] = ()
        """That somebody has raised by hand, in order."""
        self._takes_puts = True
        """NOSPACE is not raised."""
        self.is_halted = False
        """CORRUPT is raised: nothing is done, and doors answer nothing, before that is disarmed."""
        self._lease_generation = 0
        """Grants so far."""
        self.accounts: Final = Accounts()
        self._keyspace = Keyspace()
        self._sweep = Sweep(self._keyspace)
        self._pins = Pins()
        self.deleted_at_once = DELETED_AT_ONCE
        """A command that deletes more keys takes several calls of `apply`: the same number on every replica."""
        self._unfinished: Steps[Result] | None = None
        """Of the command that `apply` has begun."""
        self._work = 0
        """Of this call of `apply`, as APPLIED_AT_ONCE counts."""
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
            command.ACCOUNTS: self._change_accounts,
            command.AS: self._as_anybody,
            command.ALARM: self._alarm,
        }

    # --- the replicated state machine (services.interface.Store) ------------------------------

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[Result]:
        """Apply one batch; a Result for each command, or for the first of them (services.interface.Store).

        Never raises for what is in a command.  A long one is begun by a call of its own, so that whoever hears of
        results meanwhile sees nothing of it.
        """
        self.time_ms = time_ms
        self.lease_changes = []
        self._work = 0
        handlers = self._handlers
        results: list[Result] = []
        if self._unfinished is not None:
            if (result := self._go_on(self._unfinished)) is None:
                return results
            results.append(result)
            commands = commands[1:]
        if self.is_halted:
            return results + self._refuse_halted(commands)
        puts: list[tuple[bytes, bytes]] = []
        """Key and value of plain puts in a row, which are done together."""
        accounts = self.accounts
        for entry in commands:
            rights = None
            if accounts.enabled:
                rights, entry = accounts.open(entry)
            kind = entry[:1]
            if kind == command.PUT:
                plain = read_two_fields(entry, 1)
                if plain is not None and (rights is None or rights.may_write(plain[0])):
                    puts.append(plain)
                    continue
            if puts:
                results += self._put_all(puts)
                puts = []
            handler = handlers.get(kind)
            if handler is None:
                results.append(self._refuse(EtcdError.MALFORMED))
                continue
            try:
                if rights is not None:
                    rights.check_command(entry, self.bars)
                outcome = handler(entry)
            except (DecodeError, struct_error):
                outcome = self._refuse(EtcdError.MALFORMED)
            except Refusal as refusal:
                outcome = self._refuse(refusal.error)
            if not isinstance(outcome, Result):
                if results or (result := self._go_on(outcome)) is None:
                    return results
                outcome = result
            results.append(outcome)
            if self._work > APPLIED_AT_ONCE:
                return results
        if puts:
            results += self._put_all(puts)
        return results

    def check_commands(self, commands: Sequence[bytes]) -> None:
        """Raise ValueError if a command has an unknown kind or layout. A protobuf body comes from a client."""
        for entry in commands:
            if entry[:1] == command.AS:
                entry = entry[int.from_bytes(entry[1:3]) :]
            kind = entry[:1]
            if kind not in self._handlers:
                raise ValueError(f"unknown etcd command {kind!r}")
            if kind == command.ACCOUNTS and not self.accounts.is_known_change(entry[1:2]):
                raise ValueError(f"unknown etcd auth command {entry[1:2]!r}")
            if (body := command.FIXED_BODIES.get(kind)) is not None and len(entry) != 1 + body.size:
                raise ValueError(f"etcd command {kind!r} has {len(entry)} bytes, expected {1 + body.size}")

    def _refuse_halted(self, commands: Sequence[bytes]) -> list[Result]:
        """Of each up to the first that may end the alarm."""
        results: list[Result] = []
        accounts = self.accounts
        for entry in commands:
            rights, bare = accounts.open(entry) if accounts.enabled or entry[:1] == command.AS else (None, entry)
            if bare[:1] != command.ALARM:
                results.append(self._refuse(EtcdError.CORRUPT))
                continue
            try:
                if rights is not None and accounts.enabled:
                    rights.check_command(bare, self.bars)
                return [*results, self._alarm(bare)]
            except DecodeError:
                results.append(self._refuse(EtcdError.MALFORMED))
            except Refusal as refusal:
                results.append(self._refuse(refusal.error))
        return results

    def _go_on(self, steps: Steps[Result]) -> Result | None:
        """With a long command; its result, if this was the end of it."""
        try:
            self._work += next(steps)
        except StopIteration as end:
            self._unfinished = None
            result: Result = end.value
            return result
        self._unfinished = steps
        return None

    def snapshot(self) -> SnapshotWriter:
        """See services.interface.Store.  Nothing is swept until it is closed or exhausted."""
        assert not self._snapshot_open, "one snapshot at a time"
        self._snapshot_open = True
        head = Head(
            FORMAT_VERSION,
            self.revision,
            self.compacted_revision,
            self.time_ms,
            self._lease_generation,
            self.size_bytes,
            len(self.leases),
            self._keyspace.history.count,
            self._sweep.revision,
            self._sweep.kept,
            self.accounts.switch,
            len(self.accounts.users) + len(self.accounts.roles),
            self.alarms,
        )
        return SnapshotWriter(head, self._keyspace, self.accounts, self._snapshot_closed)

    def _snapshot_closed(self) -> None:
        self._snapshot_open = False

    def restore(self) -> SnapshotLoader:
        return SnapshotLoader(self.install)

    def install(self, loaded: Loaded) -> None:
        """Become what was loaded."""
        self.released_bytes += self.size_bytes
        self.revision = loaded.revision
        self.compacted_revision = loaded.compacted_revision
        self.time_ms = loaded.time_ms
        self.lease_changes = []
        self._lease_generation = loaded.lease_generation
        self._set_alarms(loaded.alarms)
        self._keyspace = loaded.keyspace
        self._sweep = loaded.sweep
        self._unfinished = None
        self.accounts.load(loaded.switch, loaded.users, loaded.roles)

    def prepare_restore(self, revision_bump: int) -> None:
        """Advance the revision and mark it compacted, as `etcdutl snapshot restore` does.

        Every watch that resumes from an earlier revision is then cancelled as compacted. Keys keep their revisions.
        """
        if revision_bump:
            finish(self._forget(self.revision))
            self.revision = self.compacted_revision = self.revision + revision_bump
            self._keyspace.sizes.skip_to(self.revision)

    def parts(self) -> Iterator[bytes]:
        """Ranges of the present keys: how many, and the first.  Of no keys: the users and roles."""
        start = b""
        while True:
            versions = self._present(start, _PART_KEYS + 1)
            sizes = accumulate(len(version.value) for version in versions)
            count = next((count for count, size in enumerate(sizes, 1) if size > _PART_BYTES), _PART_KEYS)
            yield count.to_bytes(2) + start
            if count >= len(versions):
                yield _ACCOUNTS_PART
                return
            start = versions[count].key

    def checksum(self, part: bytes) -> int:
        """Of a range of keys as they are now, and of counts on which every change leaves its mark."""
        counts = (
            *(self.revision, self.compacted_revision, self.time_ms),
            *(self._lease_generation, self.size_bytes, self.alarms),
        )
        if part == _ACCOUNTS_PART:
            return crc32(self.accounts.digest() + msgspec.msgpack.encode(counts))
        return crc32(msgspec.msgpack.encode((counts, self._present(part[2:], int.from_bytes(part[:2])))))

    def _present(self, start: bytes, limit: int) -> list[Version]:
        """Of so many keys from this one on."""
        versions = map(self._keyspace.latest, self._keyspace.live.take(start, None, limit))
        return [version for version in versions if version is not None]

    def summary(self) -> dict[str, int]:
        return {
            "keys": len(self._keyspace.live),
            "versions": self._keyspace.history.count,
            "revision": self.revision,
            "compacted_revision": self.compacted_revision,
            "size_bytes": self.size_bytes,
            "leases": len(self.leases),
        }

    # --- reads --------------------------------------------------------------------------------

    @property
    def leases(self) -> Mapping[int, Lease]:
        """By id."""
        return self._keyspace.leases

    @property
    def size_bytes(self) -> int:
        """Keys, values and their overhead, with their history, as the quota counts: the same on every replica."""
        return self._keyspace.sizes.total

    @property
    def version_count(self) -> int:
        """The number of versions in the history."""
        return self._keyspace.history.count

    def lacks_space(self, more_bytes: int) -> bool:
        """Whether the quota has no room for so much more.

        Doors ask before they propose a change: settings may differ, and a log is applied again under later ones.
        """
        return self._keyspace.sizes.total + more_bytes >= self.quota_bytes

    def estimate_cost(self, request: pb.TxnRequest) -> Cost:
        """See `transactions.estimate_cost`."""
        return estimate_cost(self._keyspace, request)

    def has_alarm(self, max_request_bytes: int) -> bool:
        """etcd's alarm NOSPACE: the quota refuses the largest put that may be asked for."""
        return self.size_bytes + max_request_bytes + VERSION_OVERHEAD_BYTES >= self.quota_bytes

    def get(self, key: bytes) -> Result:
        """As `range` of one key at present and with no options: the fast way for the commonest read."""
        keyspace = self._keyspace
        version = keyspace.latest(key) if self._unfinished is None else keyspace.at(key, self.revision)
        if version is None:
            return Result(self.revision, b"")
        encoded = encode_key_value(version)
        return Result(self.revision, b"\x12%b%b\x20\x01" % (varint(len(encoded)), encoded))

    def range(self, request: pb.RangeRequest) -> Result:
        """The present or an older revision, all of it at once.  COMPACTED, FUTURE_REVISION, or a body."""
        answer = self.answer_range(request)
        return answer if isinstance(answer, Result) else answer.finish()

    def answer_range(self, request: pb.RangeRequest) -> Result | Reading:
        """As `read`, at once where it is of a few keys as they are."""
        if request.range_end and not request.revision and self._unfinished is None:
            body = read_few(self._keyspace, request)
            if body is not None:
                return Result(self.revision, body)
        return self.read(request)

    def read(self, request: pb.RangeRequest) -> Reading:
        """As `range`, in pieces: of the moment of the first."""
        return Reading(partial(self._range, request), expected_cost(self._keyspace, request))

    def _range(self, request: pb.RangeRequest, parts: Parts) -> Steps[Result]:
        present = self.revision
        error = revision_error(request.revision, present, self.compacted_revision)
        if error is not None:
            return self._refuse(error)
        revision = request.revision if request.revision > 0 else present
        steps = read_range(View(self._keyspace, revision), request, parts)
        cost = next(steps, None)
        if cost is not None:
            # Most are read without a stop; this one has to hold its revision.
            _pin = self._pins.pin(revision)
            yield cost
            yield from steps
        return Result(present, b"")

    def txn(self, request: pb.TxnRequest) -> Reading:
        """A transaction that only reads (`transactions.is_read_only`); needs no consensus but a barrier."""
        assert is_read_only(request)
        return Reading(partial(self._read_txn, request))

    def _read_txn(self, request: pb.TxnRequest, parts: Parts) -> Steps[Result]:
        while self._unfinished is not None:
            yield PIECE
        work = self._work
        result = self._transact(request, may_pause=True)
        if not isinstance(result, Result):
            yield self._work - work
            result = yield from result
            work = self._work
        if result.answer is None:
            return result
        pin = self._pin(result.answer)
        yield self._work - work
        return (yield from self._write(self._keyspace, result.revision, result.answer, pin, parts))

    def complete(self, result: Result) -> Reading:
        """Make the body of a result that has an `answer` instead.

        To be called before anything else is asked of the store, but for results of the same call of `apply`.
        """
        assert result.answer is not None
        pin = self._pin(result.answer)
        return Reading(partial(self._write, self._keyspace, result.revision, result.answer, pin))

    def _pin(self, answer: Answer) -> Pin | None:
        return None if answer.oldest_revision is None else self._pins.pin(answer.oldest_revision)

    @staticmethod
    def _write(keyspace: Keyspace, revision: int, answer: Answer, _pin: Pin | None, parts: Parts) -> Steps[Result]:
        """Holds the pin until it is done or given up."""
        yield from write(keyspace, answer, parts)
        return Result(revision, b"")

    def changes(self, from_revision: int) -> Iterator[Version]:
        """The history from a revision on, by (revision, number within it), up to the present.

        Cheap to begin anywhere.  To go on after a call of `apply` or `sweep`, begin anew.  The compacted revision
        itself is still whole.  Raises Compacted where `from_revision` is before it: at once, not only when the first is
        asked for.
        """
        if from_revision < self.compacted_revision:
            raise Compacted(self.compacted_revision)
        return self._keyspace.remembered(from_revision, self.compacted_revision)

    def some_changes(self, from_revision: int, start: int, count: int) -> list[Version]:
        """So many of `changes`, from number `start` on.  Raises Compacted."""
        if from_revision < self.compacted_revision:
            raise Compacted(self.compacted_revision)
        return self._keyspace.history.part(from_revision, start, start + count)

    def just_applied(self, from_revision: int) -> Iterator[Version]:
        """As `changes`, right after the `apply` that made these revisions: also what it has compacted itself."""
        return self._keyspace.history.since(from_revision)

    def at(self, key: bytes, revision: int) -> Version | None:
        """What a key was at a revision; None where it was not there.  Raises Compacted."""
        if revision < self.compacted_revision:
            raise Compacted(self.compacted_revision)
        return self._keyspace.at(key, revision)

    def keys(self, start: bytes, end: bytes | None, limit: int) -> list[bytes]:
        """The first of a range, as they are now; amid a long command some of them may be gone."""
        return self._keyspace.live.take(start, end, limit)

    def count(self, start: bytes, end: bytes | None) -> int:
        return self._keyspace.live.count(start, end)

    def keys_of(self, lease: Lease) -> Steps[list[bytes]]:
        """Sorted, and of this moment, whatever is changed before the last step."""
        _pin = self._pins.pin(self.revision)
        return (yield from sort_keys(self._keyspace.keys_of(lease, self.revision), SORTING_COST))

    def bars(self, lease_id: int, writer: Writer) -> bool:
        """Whether there is such a lease, and it has a key that the writer may not write."""
        lease = self.leases.get(lease_id)
        return lease is not None and self._keyspace.bars(lease, writer, self.revision)

    def version_before(self, version: Version) -> Version | None:
        """What the key was at the revision before the version's: `prev_kv` of an event.  None also where compacted."""
        revision = version.mod_revision - 1
        return self._keyspace.at(version.key, revision) if revision >= self.compacted_revision else None

    def export(self) -> Export:
        """The state as of this call, to be read in pieces."""
        return Export(self._keyspace, self.accounts, self.revision, self.compacted_revision, self._pins.pin(0))

    # --- upkeep -------------------------------------------------------------------------------

    def sweep(self, max_versions: int) -> bool:
        """Give back memory of what compactions forgot: a step of so many versions.  True while there is more.

        Before that the index follows large deletions.  Nobody can tell how far it is with either.  Does nothing (and
        says False) while a command is half done; forgets nothing while a snapshot is open, nor what answers under way
        are yet to read.
        """
        if self._unfinished is not None:
            return False
        if self._keyspace.settle(SETTLED_FOR_ONE * max_versions):
            return True
        if self._snapshot_open:
            return False
        return self._sweep.step(max_versions, self._pins.lowest(self.compacted_revision))

    def digest(self) -> str:
        """A SHA-256 over the whole state, sweeping aside: equal stores have equal digests.  Slow."""
        head = (self.revision, self.compacted_revision, self.time_ms, self._lease_generation, self.size_bytes)
        total = hashlib.sha256(repr((head, self.alarms)).encode())
        total.update(self.accounts.digest())
        for lease_id, lease in sorted(self.leases.items()):
            keys = sorted(self._keyspace.keys_of(lease, self.revision))
            total.update(repr((lease_id, lease.ttl_s, lease.generation, keys)).encode())
        for version in self._keyspace.remembered(0, self.compacted_revision):
            total.update(repr(version).encode())
        return total.hexdigest()

    # --- keys ---------------------------------------------------------------------------------

    def _refuse(self, error: EtcdError) -> Result:
        return Result(self.revision, b"", error)

    def _end_revision(self) -> None:
        """Something was changed: the revision that it belongs to becomes the present."""
        self._keyspace.sizes.end_revision()
        self.revision += 1

    def _put_all(self, puts: Sequence[tuple[bytes, bytes]]) -> list[Result]:
        """Each is a change of its own.  Most of all commands come this way, and much together."""
        if not self._takes_puts:
            return [self._refuse(EtcdError.NO_SPACE)] * len(puts)
        first = self.revision + 1
        self._keyspace.put_all(puts, first)
        self.revision += len(puts)
        return [Result(revision, b"") for revision in range(first, self.revision + 1)]

    def _put(self, entry: bytes) -> Result:
        """One with options, or of an unusual form."""
        request = pb.PutRequest.FromString(entry[1:])
        key, value, lease = request.key, request.value, request.lease
        keyspace = self._keyspace
        if not self._takes_puts:
            return self._refuse(EtcdError.NO_SPACE)
        if lease and lease not in keyspace.leases:
            return self._refuse(EtcdError.LEASE_NOT_FOUND)
        before = None
        if request.prev_kv or request.ignore_value or request.ignore_lease:
            before = keyspace.latest(key)
            if before is None:
                if request.ignore_value or request.ignore_lease:
                    return self._refuse(EtcdError.KEY_NOT_FOUND)
            else:
                value = before.value if request.ignore_value else value
                lease = before.lease if request.ignore_lease else lease
        keyspace.put(key, value, lease, self.revision + 1)
        self._end_revision()
        if before is None or not request.prev_kv:
            return Result(self.revision, b"")
        return self._answer(Answer(self.revision - 1, 1, Changed(2, self.revision, b"", [before]), None))

    def _answer(self, answer: Answer) -> Result:
        return Result(answer.revision + bool(answer.changes), b"", answer=answer)

    def _delete_range(self, entry: bytes) -> Result | Steps[Result]:
        request = pb.DeleteRangeRequest.FromString(entry[1:])
        return self._change(self._delete(request), count_keys(self._keyspace, request))

    def _delete(self, request: pb.DeleteRangeRequest) -> Steps[Result]:
        run = Run(self._keyspace, self.revision, self.deleted_at_once)
        changed = yield from run.delete(request)
        if run.changes:
            self._end_revision()
        if not (changed.previous or changed.deleted):
            return Result(self.revision, changed.fields)
        return self._answer(run.answer(changed))

    def _change(self, steps: Steps[Result], deleted_keys: int) -> Result | Steps[Result]:
        """At once where it deletes few keys."""
        if deleted_keys > self.deleted_at_once:
            return steps
        self._work += deleted_keys
        return finish(steps)

    def _txn(self, entry: bytes) -> Result | Steps[Result]:
        request = pb.TxnRequest.FromString(entry[1:])
        self._work += len(entry) // APPLIED_BYTES
        if not self._takes_puts and put_bytes(request):
            return self._refuse(EtcdError.NO_SPACE)
        return self._transact(request, may_pause=self.common_format >= 4)

    def _transact(self, request: pb.TxnRequest, *, may_pause: bool) -> Result | Steps[Result]:
        """`may_pause`: make large compares in steps. Replicas of format 3 refuse them instead."""
        planner = Planner(self._keyspace)
        try:
            way = planner.plan(request)
        except Refusal as refusal:
            if may_pause and refusal.error is EtcdError.TOO_MUCH_TO_COMPARE:
                return self._transact_in_steps(request)
            return self._refuse(refusal.error)
        finally:
            self._work += planner.compared + OPERATION_COST * planner.operations
        return self._execute(way, self.revision)

    def _transact_in_steps(self, request: pb.TxnRequest) -> Steps[Result]:
        """Commands are applied between the steps of a read-only transaction, so it keeps to one pinned revision."""
        keyspace, revision = self._keyspace, self.revision
        _pin = self._pins.pin(revision)
        try:
            outcomes = yield from compare_in_steps(View(keyspace, revision), request)
            way = Planner(keyspace, iter(outcomes)).plan(request)
        except Refusal as refusal:
            return self._refuse(refusal.error)
        # A snapshot may have replaced the state during a read.
        outcome = self._execute(way, revision) if keyspace is self._keyspace else self._transact_in_steps(request)
        return outcome if isinstance(outcome, Result) else (yield from outcome)

    def _execute(self, way: Plan, revision: int) -> Result | Steps[Result]:
        error = find_error(self._keyspace, way, revision, self.compacted_revision)
        if error is not None:
            return self._refuse(error)
        return self._change(self._run(way, revision), deleted_keys(self._keyspace, way))

    def _run(self, way: Plan, revision: int) -> Steps[Result]:
        run = Run(self._keyspace, revision, self.deleted_at_once)
        branch = yield from run.run(way)
        if run.changes:
            self._end_revision()
        return self._answer(run.answer(branch))

    def _compact(self, entry: bytes) -> Result | Steps[Result]:
        revision = pb.CompactionRequest.FromString(entry[1:]).revision
        if revision <= self.compacted_revision:
            return self._refuse(EtcdError.COMPACTED)
        if revision > self.revision:
            return self._refuse(EtcdError.FUTURE_REVISION)
        steps = self._forget(revision)
        return steps if self._keyspace.is_fading() else finish(steps)

    def _forget(self, revision: int) -> Steps[Result]:
        # What there is to forget is known when the index has followed.
        while self._keyspace.settle(self.deleted_at_once):
            yield self.deleted_at_once
        self.compacted_revision = revision
        before_bytes = self.size_bytes
        self._keyspace.sizes.compact(revision)
        self.released_bytes += before_bytes - self.size_bytes
        return Result(self.revision, b"")

    # --- users and roles ----------------------------------------------------------------------

    def _change_accounts(self, entry: bytes) -> Result:
        self._work += 1 + self.accounts.held_bytes // ACCOUNTS_BYTES
        return Result(self.revision, b"", self.accounts.apply(entry[1:]))

    def _as_anybody(self, entry: bytes) -> Result | Steps[Result]:
        """A command that came while there were users, and there are none any more."""
        _, entry = self.accounts.open(entry)
        handler = self._handlers.get(entry[:1])
        return self._refuse(EtcdError.MALFORMED) if handler is None else handler(entry)

    # --- alarms -------------------------------------------------------------------------------

    def _alarm(self, entry: bytes) -> Result:
        """Answered with the alarm, where there is one now or was one until now."""
        request = pb.AlarmRequest.FromString(entry[1:])
        # What comes next is another call of `apply`, which looks whether the store is halted.
        self._work = APPLIED_AT_ONCE + 1
        alarm = (request.memberID, request.alarm)
        if request.action == pb.AlarmRequest.ACTIVATE and request.alarm in (pb.NOSPACE, pb.CORRUPT):
            if len(self.alarms) >= MAX_ALARMS:
                return self._refuse(EtcdError.TOO_MANY_REQUESTS)
            self._set_alarms(tuple(sorted({*self.alarms, alarm})))
        elif request.action == pb.AlarmRequest.DEACTIVATE and alarm in self.alarms:
            self._set_alarms(tuple(each for each in self.alarms if each != alarm))
        else:
            return Result(self.revision, b"")
        return Result(self.revision, bytes_field(2, integer_field(1, alarm[0]) + integer_field(2, alarm[1])))

    def _set_alarms(self, alarms: tuple[Alarm, ...]) -> None:
        self.alarms = alarms
        self.is_halted = any(kind == pb.CORRUPT for _, kind in alarms)
        self._takes_puts = all(kind != pb.NOSPACE for _, kind in alarms)

    # --- leases -------------------------------------------------------------------------------

    def _grant(self, entry: bytes) -> Result:
        lease_id, ttl_s = command.GRANT_BODY.unpack(entry[1:])
        if not self._takes_puts:
            return self._refuse(EtcdError.NO_SPACE)
        if not lease_id:
            return self._refuse(EtcdError.LEASE_NOT_FOUND)
        if ttl_s > MAX_TTL_S:
            return self._refuse(EtcdError.LEASE_TTL_TOO_LARGE)
        if lease_id in self.leases:
            return self._refuse(EtcdError.LEASE_EXISTS)
        self._lease_generation += 1
        lease = Lease(lease_id, max(ttl_s, MIN_TTL_S), self._lease_generation)
        self._keyspace.add_lease(lease)
        self.lease_changes.append(LeaseChange(lease, True))
        return Result(self.revision, integer_field(2, lease_id) + integer_field(3, lease.ttl_s))

    def _revoke(self, entry: bytes) -> Result | Steps[Result]:
        (lease_id,) = command.REVOKE_BODY.unpack(entry[1:])
        lease = self.leases.get(lease_id)
        if lease is None:
            return self._refuse(EtcdError.LEASE_NOT_FOUND)
        return self._end_lease(lease)

    def _expire(self, entry: bytes) -> Result | Steps[Result]:
        lease_id, generation = command.EXPIRE_BODY.unpack(entry[1:])
        lease = self.leases.get(lease_id)
        if lease is None or lease.generation != generation:
            return Result(self.revision, b"")
        return self._end_lease(lease)

    def _end_lease(self, lease: Lease) -> Result | Steps[Result]:
        return self._change(self._delete_lease(lease), len(lease.keys))

    def _delete_lease(self, lease: Lease) -> Steps[Result]:
        keyspace = self._keyspace
        keys = yield from sorted_keys_of(keyspace, lease, self.revision)
        yield from delete_keys(keyspace, keys, self.revision + 1, self.deleted_at_once, False)
        if keys:
            self._end_revision()
        keyspace.remove_lease(lease)
        self.lease_changes.append(LeaseChange(lease, False))
        return Result(self.revision, b"")
