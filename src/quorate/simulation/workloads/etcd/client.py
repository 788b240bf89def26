"""The etcd workload's keys and shared state, and each client's connection and random key choice."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from quorate.checking.etcd.records import History, LockAcquisition, ResourceAccess
from quorate.simulation.harness.workload import ClientWorld, Workload
from quorate.simulation.workloads.activities import KEY_COUNT, ActivityClient, Recorder
from quorate.simulation.workloads.etcd.recorder import RecordedClient, RecordedWatch

REGISTER_PREFIX: Final = b"registers/"
KEY_PREFIX: Final = b"keys/"
REGISTERS: Final = tuple(REGISTER_PREFIX + b"%d" % number for number in range(KEY_COUNT))
"""The keys that are also checked for linearizability. Like any other key, they may be deleted."""
TRANSIENT_KEYS: Final = tuple(KEY_PREFIX + b"%d" % number for number in range(KEY_COUNT))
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


@dataclass(slots=True)
class SharedState:
    """The recorder and cluster observations that all simulated etcd clients of a run share.

    It holds no asyncio objects, because each client has its own event loop.
    """

    workload: Workload
    recorder: Recorder[History]
    use_auth: bool
    """Whether authentication is enabled during the run. If so, all clients log in as root."""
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


class WorkloadClient(ActivityClient):
    """One simulated etcd client with its connection and watches, passed to each activity function."""

    def __init__(self, shared: SharedState, world: ClientWorld) -> None:
        super().__init__(shared.workload, world)
        self.shared = shared
        user = "root" if shared.use_auth else ""
        self.etcd = RecordedClient(shared.recorder, self.name, world.servers, self.random, user, world.progress)
        self.watches: list[RecordedWatch] = []
        """The watches that are not known to have ended."""
        self._lease_count = 0

    def call_count(self) -> int:
        return self.etcd.call_count

    def use_resource(self, acquisition: LockAcquisition) -> bool:
        """Record a lock holder's access to the resource that the lock protects, and return whether it was accepted."""
        recorder, lock, token = self.shared.recorder, acquisition.lock, acquisition.token
        accepted = recorder.use_fenced_resource(lock, token)
        recorder.history.accesses.append(ResourceAccess(lock, acquisition.client, token, recorder.now_s(), accepted))
        return accepted

    def new_value(self) -> bytes:
        """Return a value that is unique within the run."""
        return self.new_text().encode()

    def new_lease_id(self) -> int:
        """Return either a unique lease id or 0, which lets the server choose one."""
        self._lease_count += 1
        return 0 if self.random.random() < 0.5 else (self.number + 1) * LEASE_ID_STRIDE + self._lease_count

    def random_register(self) -> bytes:
        return self.random.choice(REGISTERS)

    def random_key(self) -> bytes:
        return self.random.choice(TRANSIENT_KEYS)

    def random_leased_key(self) -> bytes:
        return LEASED_PREFIX + b"%d" % self.random.randrange(LEASED_KEY_COUNT)

    def random_past_revision(self) -> int:
        """Return a past revision that has probably not been compacted."""
        latest = max(self.shared.recorded_revision, 1)
        return self.random.randrange(min(max(self.shared.compacted_revision, 1), latest), latest + 1)
