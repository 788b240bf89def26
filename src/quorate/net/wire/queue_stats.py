"""Computes the statistics of job queues from their keys, for both the client and the server's metrics.

The functions do no I/O. They are generators that yield a batch of reads and are sent the responses. The caller must
serve each batch at one revision. No read scans a backlog. See `quorate.client.jobs` for the keys.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Sequence
from math import inf
from typing import Final, NamedTuple, TypeAlias, TypeVar

import msgspec

from quorate.net.wire.etcd.etcd_pb2 import RangeRequest, RangeResponse

T = TypeVar("T")
Reads: TypeAlias = Generator[Sequence[RangeRequest], Sequence[RangeResponse], T]

QUEUES_PREFIX: Final = b"quorate/queues/"
SESSIONS_PREFIX: Final = b"quorate/sessions/"
FUNCTIONS: Final = b"functions/"
HEAD_SIZE: Final = 4
"""How many jobs of each priority are read for the age. A retried job regains its place ahead of older ready jobs."""


class QueueStats(NamedTuple):
    """The state of one queue, over its plain jobs and its function jobs."""

    waiting: int
    """Includes delayed jobs that are due, and the jobs of workers whose sessions have ended."""
    delayed: int
    in_flight: int
    dead: int
    workers: int
    """Processes of `quorate worker`, and sessions that hold a plain job or wait for one."""
    oldest_age_s: float | None
    """For how long the oldest waiting job has been ready. None if no job waits, or earlier releases stored no time."""
    unserved: tuple[bytes, ...] = ()
    """The key prefixes of the kinds of jobs, plain or function, that are waiting and have no worker of their kind."""


class _ReadyTime(msgspec.Struct):
    ready_ms: int = 0


def read_queue_roots(limit: float = inf) -> Reads[list[bytes]]:
    """Return the key prefixes of the first `limit` queues that have keys, with one read for each."""
    roots, key = list[bytes](), QUEUES_PREFIX
    while items := (yield [read_directory(QUEUES_PREFIX, key, limit=1, keys_only=True)])[0].kvs:
        name, slash, _ = items[0].key.removeprefix(QUEUES_PREFIX).partition(b"/")
        if name and slash:
            roots.append(QUEUES_PREFIX + name + slash)
        if len(roots) >= limit:
            break
        key = QUEUES_PREFIX + name + (b"0" if slash else b"\0")
    return roots


def queue_name(root: bytes) -> str:
    """Return the name of the queue with this key prefix."""
    return root[len(QUEUES_PREFIX) : -1].decode(errors="backslashreplace").replace("%2F", "/").replace("%25", "%")


def read_queue_stats(root: bytes, now_ms: int, *, with_age: bool = True) -> Reads[QueueStats]:
    """Return the statistics of the queue with this key prefix. The jobs are counted in the first batch of reads."""
    kinds = root, root + FUNCTIONS
    reads = [read_directory(root + b"line/", keys_only=True), read_directory(kinds[1] + b"workers/", count_only=True)]
    for kind in kinds:
        reads += [read_directory(kind + state, count_only=True) for state in (b"waiting/", b"later/", b"dead/")]
        reads.append(RangeRequest(key=kind + b"later/", range_end=due_end(kind, now_ms), limit=1, keys_only=True))
        reads.append(read_directory(kind + b"taken/", keys_only=True))
    line, function_workers, *responses = yield reads
    plain_workers = {item.key.rpartition(b"/")[2].rpartition(b".")[0] for item in line.kvs}
    waiting = delayed = in_flight = dead = 0
    times_ms, unserved = list[int](), list[bytes]()
    for kind, (ready, later, letters, due, taken) in zip(kinds, (responses[:5], responses[5:]), strict=True):
        sessions = count_by_session(kind, taken)
        orphans = yield from read_orphans(kind, [*sessions])
        orphan_count = sum(min(jobs.count, sessions[session]) for session, jobs in orphans.items())
        waiting += ready.count + due.count + orphan_count
        delayed += later.count - due.count
        in_flight += taken.count - orphan_count
        dead += letters.count
        if kind == root:
            plain_workers |= {lease_of(session) for session in sessions if session not in orphans}
        if ready.count + due.count + orphan_count and not (plain_workers if kind == root else function_workers.count):
            unserved.append(kind)
        if with_age:
            times_ms += [due_ms(item.key) for item in due.kvs]
            times_ms += [_ready_ms(item.value) for jobs in orphans.values() for item in jobs.kvs]
            times_ms += yield from _read_ready_times(kind + b"waiting/")
    age_s = max(now_ms - min(filter(None, times_ms)), 0) / 1000 if any(times_ms) else None
    return QueueStats(
        waiting, delayed, in_flight, dead, function_workers.count + len(plain_workers), age_s, (*unserved,)
    )


def count_by_session(kind: bytes, taken: RangeResponse) -> Counter[bytes]:
    return Counter(item.key.removeprefix(kind + b"taken/").partition(b"/")[0] for item in taken.kvs)


def lease_of(session: bytes) -> bytes:
    """Return the hexadecimal lease ID with which a session's ID ends."""
    return session.rpartition(b"/")[2].rpartition(b":")[2]


def read_orphans(kind: bytes, sessions: Sequence[bytes]) -> Reads[dict[bytes, RangeResponse]]:
    """Return the sessions that have ended, each with the count of its taken jobs and the first of them."""
    orphans = {}
    for offset in range(0, len(sessions), 100):  # etcd allows 128 operations in a transaction.
        batch = sessions[offset : offset + 100]
        keys = yield [read_directory(SESSIONS_PREFIX + session + b"/", count_only=True) for session in batch]
        for session, session_keys in zip(batch, keys, strict=True):
            if not session_keys.count:
                (orphans[session],) = yield [read_directory(kind + b"taken/%b/" % session, limit=HEAD_SIZE)]
    return orphans


def _read_ready_times(waiting: bytes) -> Reads[list[int]]:
    """Return the times at which the first jobs of each priority became ready."""
    times_ms, key = list[int](), waiting
    while items := (yield [read_directory(waiting, key, limit=HEAD_SIZE)])[0].kvs:
        times_ms += [_ready_ms(item.value) for item in items]
        key = max(items[0].key[: len(waiting) + 3] + b"0", items[-1].key + b"\0")  # At least the next RANK.
    return times_ms


def _ready_ms(value: bytes) -> int:
    try:
        return max(msgspec.json.decode(value, type=_ReadyTime).ready_ms, 0)
    except ValueError, RecursionError:
        return 0


def due_end(kind: bytes, now_ms: int) -> bytes:
    """Return the exclusive upper bound of the keys of the delayed jobs that are due."""
    return kind + b"later/%015d/" % (now_ms + 1)


def due_ms(key: bytes) -> int:
    """Return the time in the key of a delayed job, or 0 for any other job."""
    directory, digits, _, _ = key.rsplit(b"/", 3)
    return int(digits[:30]) if directory.endswith(b"/later") and digits.isdigit() else 0


def read_directory(
    directory: bytes, start: bytes = b"", *, limit: int = 0, keys_only: bool = False, count_only: bool = False
) -> RangeRequest:
    """Return a read of the keys below `directory`, which ends with a slash, from the key `start`."""
    end = directory[:-1] + b"0"
    return RangeRequest(key=start or directory, range_end=end, limit=limit, keys_only=keys_only, count_only=count_only)
