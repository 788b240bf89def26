"""The ZooKeeper workload's options and shared state, and each client's session, rate limit and random key choice."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Final

from quorate.checking.zookeeper.records import LockAcquisition, ResourceAccess, Session, WatchKind
from quorate.simulation.workloads.zookeeper.session import RecordedSession, Recorder

OPEN_TIMEOUT_S: Final = 10.0
SESSION_TIMEOUT_RANGES_MS: Final = ((2_000, 6_000), (2_000, 6_000), (6_000, 12_000))
"""Most sessions are short, so that some expire in a one-minute run. The longer ones survive a partitioned server."""
REGISTERS_DIR: Final = "/registers"
KEYS_DIR: Final = "/keys"
LOCK_DIRS: Final = ("/locks/a", "/locks/b")
EPHEMERALS_DIR: Final = "/ephemerals"
SEQUENTIAL_DIR: Final = "/sequence"
PRIVATE_DIR: Final = "/own"
CONTAINER_PATHS: Final = ("/container-a", "/container-b", "/container-c")
SHARED_DIR: Final = "/shared"
"""The parent of the ephemeral znodes whose paths are reused."""
DIRECTORIES: Final = (
    REGISTERS_DIR,
    KEYS_DIR,
    "/locks",
    *LOCK_DIRS,
    EPHEMERALS_DIR,
    SEQUENTIAL_DIR,
    PRIVATE_DIR,
    SHARED_DIR,
)


@dataclass(frozen=True, slots=True)
class WorkloadOptions:
    """The size and shape of the simulated ZooKeeper workload.

    Each client derives its own random generator from the seed.
    """

    seed: int
    clients: int = 10
    operations_per_s: float = 100.0
    """The target rate of all clients together. Slow responses lower the actual rate."""
    keys: int = 10
    """The number of keys. Half of them are registers, which always exist. The others are created and deleted
    repeatedly.
    """
    max_operations: int | None = None
    """The limit per client."""
    write_bursts: tuple[tuple[float, float], ...] = ()
    """The (start, end) intervals, in true time, during which half of the clients write without waiting for
    responses.
    """

    def registers(self) -> list[str]:
        return [f"{REGISTERS_DIR}/{number}" for number in range(max(1, self.keys // 2))]

    def transient_keys(self) -> list[str]:
        return [f"{KEYS_DIR}/{number}" for number in range(max(1, self.keys - self.keys // 2))]


@dataclass(slots=True, eq=False)
class TrackedEphemeral:
    """An ephemeral znode that a simulated client created, and whose existence the clients keep checking."""

    path: str
    create_zxid: int
    session: Session
    delete_attempted: bool = False
    """Whether its creator has tried to delete it."""
    observed_missing: bool = False


class FencedResource:
    """The ZooKeeper workload's simulated lock-protected resource, which rejects tokens below the highest seen."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._highest_tokens: dict[str, int] = {}

    def use(self, acquisition: LockAcquisition) -> bool:
        """Record an access by a lock holder, and return whether its token was accepted."""
        accepted = acquisition.token >= self._highest_tokens.get(acquisition.lock, 0)
        if accepted:
            self._highest_tokens[acquisition.lock] = acquisition.token
        at_s = self._recorder.now_s()
        self._recorder.history.accesses.append(
            ResourceAccess(acquisition.lock, acquisition.session, acquisition.token, at_s, accepted)
        )
        self._recorder.coverage["fenced uses accepted" if accepted else "fenced uses rejected"] += 1
        return accepted


@dataclass(slots=True)
class SharedState:
    """The options, recorder and known znodes that all simulated ZooKeeper clients of a run share.

    It holds no asyncio objects, because each client has its own event loop.
    """

    servers: Sequence[str]
    options: WorkloadOptions
    recorder: Recorder
    resource: FencedResource
    ephemerals: list[TrackedEphemeral] = field(default_factory=list)
    """The ephemeral znodes that no client has deleted or found missing."""
    sequential_paths: list[str] = field(default_factory=list)
    """The sequential znodes that were created and that no client has tried to delete."""
    containers: set[str] = field(default_factory=set)
    """The containers that have been created at least once."""
    shared_paths: dict[str, None] = field(default_factory=dict)
    """The paths under `SHARED_DIR` that have been created at least once."""
    is_set_up: bool = False
    """Whether the parent znodes and the registers have been created."""
    next_setup_at_s: float = 0.0
    stopping: bool = False


class WorkloadClient:
    """One simulated ZooKeeper client's current session, random generator and rate limit, passed to each activity."""

    def __init__(self, shared: SharedState, number: int) -> None:
        self.shared = shared
        self.number = number
        self.name = f"client-{number}"
        self.random = Random(f"{shared.options.seed}/{self.name}")
        self.session: RecordedSession | None = None
        self._past_completed_count = 0
        """The number of responses received in earlier sessions."""
        self.sequential_paths: list[str] = []
        """The sequential znodes that this client has created and not deleted, oldest first."""
        self._past_call_count = 0
        self._value_count = 0
        self._call_interval_s = shared.options.clients / shared.options.operations_per_s
        self._next_at_s = 0.0
        self._throttled_calls = 0

    # --- sessions ----------------------------------------------------------------------------

    async def ensure_session(self) -> RecordedSession | None:
        """Return the current session, opening a new one if it has ended. Return `None` if opening fails."""
        if self.session is not None and not self.session.has_ended():
            return self.session
        self.discard_session()
        session = self.new_session(self.random.randrange(*self.random.choice(SESSION_TIMEOUT_RANGES_MS)))
        if not await session.open(OPEN_TIMEOUT_S):
            self._add_call_counts(session)
            return None
        self.session = session
        return session

    def new_session(self, timeout_ms: int) -> RecordedSession:
        shared = self.shared
        return RecordedSession(shared.recorder, self.name, shared.servers, self.random, timeout_ms)

    def discard_session(self) -> None:
        if self.session is not None:
            self._add_call_counts(self.session)
            self.session = None

    def _add_call_counts(self, session: RecordedSession) -> None:
        self._past_call_count += session.call_count
        self._past_completed_count += session.completed_count

    def count_extra_session(self, session: RecordedSession) -> None:
        """Add the calls of a finished extra session to this client's totals."""
        self._add_call_counts(session)

    def call_count(self) -> int:
        return self._past_call_count + (0 if self.session is None else self.session.call_count)

    def completed_count(self) -> int:
        return self._past_completed_count + (0 if self.session is None else self.session.completed_count)

    # --- rate limiting -----------------------------------------------------------------------

    def should_continue(self) -> bool:
        limit = self.shared.options.max_operations
        return not self.shared.stopping and (limit is None or self.call_count() < limit)

    async def throttle(self) -> None:
        """Sleep long enough for the calls made since the last invocation to stay within the target rate."""
        now_s = asyncio.get_running_loop().time()
        calls = self.call_count()
        delay_s = max(calls - self._throttled_calls, 1) * self._call_interval_s * self.random.uniform(0.5, 1.5)
        self._throttled_calls = calls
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

    def new_value(self) -> str:
        """Return a value that is unique within the run."""
        self._value_count += 1
        return f"{self.name}.{self._value_count}"

    def random_register(self) -> str:
        return self.random.choice(self.shared.options.registers())

    def random_key(self) -> str:
        return self.random.choice(self.shared.options.transient_keys())

    async def read_watched_paths(self, session: RecordedSession) -> None:
        """Read the current state of every watched path, so that the checker can detect a lost notification."""
        if session.watches and not session.has_ended():
            await session.sync()
        for watch in list(session.watches):
            if session.has_ended():
                return
            path = watch.record.path
            if watch.record.kind is WatchKind.CHILD:
                await session.children(path)
            else:
                await session.exists(path)
