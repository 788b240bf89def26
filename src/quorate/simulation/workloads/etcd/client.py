"""The etcd workload's options and shared state, and each client's connection, rate limit and random key choice."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Final

from quorate.checking.etcd.records import LockAcquisition, ResourceAccess
from quorate.simulation.workloads.etcd.recorder import RecordedClient, RecordedWatch, Recorder

REGISTER_PREFIX: Final = b"registers/"
KEY_PREFIX: Final = b"keys/"
LEASED_PREFIX: Final = b"leased/"
LOCK_PREFIXES: Final = (b"locks/a/", b"locks/b/")
GUARDED_PREFIX: Final = b"guarded/"
LEASED_KEY_COUNT: Final = 8
"""The number of keys that get attached to leases. It is small, so that keys often move from one lease to another."""
LEASE_ID_STRIDE: Final = 1 << 40
"""The size of each client's range of lease ids, for leases whose id the client chooses."""


def prefix_end(prefix: bytes) -> bytes:
    """Return the `range_end` that selects all keys with `prefix`."""
    return prefix[:-1] + bytes([prefix[-1] + 1])


@dataclass(frozen=True, slots=True)
class WorkloadOptions:
    """The size and shape of the simulated etcd workload.

    Each client derives its own random generator from the seed.
    """

    seed: int
    clients: int = 10
    operations_per_s: float = 100.0
    """The target rate of all clients together. Slow responses lower the actual rate."""
    keys: int = 10
    """The number of keys. Half of them are registers, which are also checked for linearizability. Any key may be
    deleted.
    """
    max_operations: int | None = None
    """The limit per client."""
    history_watchers: frozenset[int] = frozenset({0, 1})
    """The numbers of the clients that watch the whole keyspace from the first revision, so that the checker sees every
    change.
    """
    use_auth: bool = False
    """Whether authentication is enabled during the run. If so, all clients log in as root."""
    write_bursts: tuple[tuple[float, float], ...] = ()
    """The (start, end) intervals, in true time, during which half of the clients write without waiting for
    responses.
    """

    def registers(self) -> list[bytes]:
        return [REGISTER_PREFIX + b"%d" % number for number in range(max(1, self.keys // 2))]

    def transient_keys(self) -> list[bytes]:
        return [KEY_PREFIX + b"%d" % number for number in range(max(1, self.keys - self.keys // 2))]


class FencedResource:
    """The etcd workload's simulated lock-protected resource, which rejects fencing tokens below the highest seen."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._highest_tokens: dict[bytes, int] = {}

    def use(self, acquisition: LockAcquisition) -> bool:
        """Record an access by a lock holder, and return whether its token was accepted."""
        accepted = acquisition.token >= self._highest_tokens.get(acquisition.lock, 0)
        if accepted:
            self._highest_tokens[acquisition.lock] = acquisition.token
        self._recorder.history.accesses.append(
            ResourceAccess(acquisition.lock, acquisition.client, acquisition.token, self._recorder.now_s(), accepted)
        )
        self._recorder.coverage["fenced uses accepted" if accepted else "fenced uses rejected"] += 1
        return accepted


@dataclass(slots=True)
class SharedState:
    """The options, recorder and cluster observations that all simulated etcd clients of a run share.

    It holds no asyncio objects, because each client has its own event loop.
    """

    servers: Sequence[str]
    options: WorkloadOptions
    recorder: Recorder
    resource: FencedResource
    recorded_revision: int = 0
    """The history watchers have recorded every event up to this revision, so it is safe to compact up to here."""
    compacted_revision: int = 0
    """The highest revision that a client has tried to compact."""
    leases: dict[int, None] = field(default_factory=dict)
    """The ids of the leases that are known to have been granted, as an ordered set."""
    auth_enabled: bool = False
    """Whether authentication has been enabled, so that the servers enforce permissions."""
    hashes: dict[tuple[int, int], int] = field(default_factory=dict)
    """The first hash that any member reported for each (revision, compacted revision)."""
    stopping: bool = False


class WorkloadClient:
    """One simulated etcd client's connection, random generator and rate limit, passed to each activity function."""

    def __init__(self, shared: SharedState, number: int) -> None:
        self.shared = shared
        self.number = number
        self.name = f"client-{number}"
        self.random = Random(f"{shared.options.seed}/{self.name}")
        self.etcd = RecordedClient(
            shared.recorder, self.name, shared.servers, self.random, "root" if shared.options.use_auth else ""
        )
        self.watches: list[RecordedWatch] = []
        """The watches that are not known to have ended."""
        self._value_count = 0
        self._lease_count = 0
        self._call_interval_s = shared.options.clients / shared.options.operations_per_s
        self._next_at_s = 0.0
        self._throttled_calls = 0

    # --- rate limiting -----------------------------------------------------------------------

    def should_continue(self) -> bool:
        limit = self.shared.options.max_operations
        return not self.shared.stopping and (limit is None or self.etcd.call_count < limit)

    async def throttle(self) -> None:
        """Sleep long enough for the calls made since the last invocation to stay within the target rate."""
        now_s = asyncio.get_running_loop().time()
        delay_s = (
            max(self.etcd.call_count - self._throttled_calls, 1) * self._call_interval_s * self.random.uniform(0.5, 1.5)
        )
        self._throttled_calls = self.etcd.call_count
        # After a stall, catch up on at most one second of missed calls.
        self._next_at_s = max(self._next_at_s + delay_s, now_s - 1.0)
        if self._next_at_s > now_s:
            await asyncio.sleep(min(self._next_at_s - now_s, 2 * delay_s))

    def is_in_write_burst(self) -> bool:
        now_s = self.shared.recorder.now_s()
        return self.number % 2 == 1 and any(
            start_s <= now_s < end_s for start_s, end_s in self.shared.options.write_bursts
        )

    # --- helpers for activities ----------------------------------------------------------------

    def new_value(self) -> bytes:
        """Return a value that is unique within the run."""
        self._value_count += 1
        return f"{self.name}.{self._value_count}".encode()

    def new_lease_id(self) -> int:
        """Return either a unique lease id or 0, which lets the server choose one."""
        self._lease_count += 1
        return 0 if self.random.random() < 0.5 else (self.number + 1) * LEASE_ID_STRIDE + self._lease_count

    def random_register(self) -> bytes:
        return self.random.choice(self.shared.options.registers())

    def random_key(self) -> bytes:
        return self.random.choice(self.shared.options.transient_keys())

    def random_leased_key(self) -> bytes:
        return LEASED_PREFIX + b"%d" % self.random.randrange(LEASED_KEY_COUNT)

    def random_past_revision(self) -> int:
        """Return a past revision that has probably not been compacted."""
        latest = max(self.shared.recorded_revision, 1)
        return self.random.randrange(min(max(self.shared.compacted_revision, 1), latest), latest + 1)
