"""The ZooKeeper workload's paths and shared state, and each client's session and random key choice."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from quorate.checking.zookeeper.records import History, LockAcquisition, ResourceAccess, Session, WatchKind
from quorate.simulation.harness.cluster import client_host
from quorate.simulation.harness.workload import ClientWorld, Workload
from quorate.simulation.workloads.activities import KEY_COUNT, ActivityClient, Recorder
from quorate.simulation.workloads.zookeeper.modeled.users import SUPER_USER, USERS
from quorate.simulation.workloads.zookeeper.session import RecordedSession

OPEN_TIMEOUT_S: Final = 10.0
SESSION_TIMEOUT_RANGES_MS: Final = ((2_000, 6_000), (2_000, 6_000), (6_000, 12_000))
"""Most sessions are short, so that some expire in a one-minute run. The longer ones survive a partitioned server."""
REGISTERS_DIR: Final = "/registers"
KEYS_DIR: Final = "/keys"
REGISTERS: Final = tuple(f"{REGISTERS_DIR}/{number}" for number in range(KEY_COUNT))
"""The znodes that always exist."""
TRANSIENT_KEYS: Final = tuple(f"{KEYS_DIR}/{number}" for number in range(KEY_COUNT))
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


@dataclass(slots=True, eq=False)
class TrackedEphemeral:
    """An ephemeral znode that a simulated client created, and whose existence the clients keep checking."""

    path: str
    create_zxid: int
    session: Session
    delete_attempted: bool = False
    """Whether its creator has tried to delete it."""
    observed_missing: bool = False


@dataclass(slots=True)
class SharedState:
    """The recorder and known znodes that all simulated ZooKeeper clients of a run share.

    It holds no asyncio objects, because each client has its own event loop.
    """

    workload: Workload
    recorder: Recorder[History]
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


class WorkloadClient(ActivityClient):
    """One simulated ZooKeeper client with its current session, passed to each activity function."""

    def __init__(self, shared: SharedState, world: ClientWorld) -> None:
        super().__init__(shared.workload, world)
        self.shared = shared
        self.session: RecordedSession | None = None
        self.sequential_paths: list[str] = []
        """The sequential znodes that this client has created and not deleted, oldest first."""
        self._past_call_count = 0
        self._world = world

    # --- sessions ----------------------------------------------------------------------------

    async def ensure_session(self) -> RecordedSession | None:
        """Return the current session, opening a new one if it has ended. Return `None` if opening fails."""
        if self.session is not None and not self.session.has_ended():
            return self.session
        self.discard_session()
        session = self.new_session(self.random.randrange(*self.random.choice(SESSION_TIMEOUT_RANGES_MS)))
        for credentials in (*USERS, SUPER_USER):
            if self.random.random() < (0.08 if credentials == SUPER_USER else 0.4):
                session.authenticate(credentials)
        if not await session.open(OPEN_TIMEOUT_S):
            self.count_calls(session)
            return None
        # The session is replicated, so a server without a quorum must not resume it even if the client allows that.
        session.zk.accepts_read_only = self.random.random() < 0.5
        self.session = session
        return session

    def new_session(self, timeout_ms: int) -> RecordedSession:
        world = self._world
        host = client_host(self.number)
        return RecordedSession(
            self.shared.recorder, self.name, host, world.servers, self.random, timeout_ms, world.progress
        )

    def discard_session(self) -> None:
        if self.session is not None:
            self.count_calls(self.session)
            self.session = None

    def count_calls(self, session: RecordedSession) -> None:
        """Add the calls of a finished session to this client's total."""
        self._past_call_count += session.call_count

    def call_count(self) -> int:
        return self._past_call_count + (0 if self.session is None else self.session.call_count)

    # --- helpers for activities ----------------------------------------------------------------

    def use_resource(self, acquisition: LockAcquisition) -> bool:
        """Record a lock holder's access to the resource that the lock protects, and return whether it was accepted."""
        recorder, lock, token = self.shared.recorder, acquisition.lock, acquisition.token
        accepted = recorder.use_fenced_resource(lock, token)
        recorder.history.accesses.append(ResourceAccess(lock, acquisition.session, token, recorder.now_s(), accepted))
        return accepted

    def random_register(self) -> str:
        return self.random.choice(REGISTERS)

    def random_key(self) -> str:
        return self.random.choice(TRANSIENT_KEYS)

    async def read_watched_paths(self, session: RecordedSession) -> None:
        """Read the current state of every watched path, so that the checker can detect a lost notification."""
        if (session.watches or session.persistent_watch_count) and not session.has_ended():
            await session.sync()
        for watch in list(session.watches):
            if session.has_ended():
                return
            path = watch.record.path
            if watch.record.kind is WatchKind.CHILD:
                await session.children(path)
            else:
                await session.exists(path)
