"""Saves a backup every `backup.interval_s` seconds, on the node that leads the cluster group.

The schedule has no state of its own. A backup is due when the newest one *in the destination* is an interval old, and
the leader lists the destination before each backup. A restart or a failover therefore neither postpones a backup nor
adds one, which would rotate out the history. A leader that is deposed abandons its backup.

The other nodes list the destination too, so that the time of the last backup is still exported when the leader is down,
and a node that cannot reach the destination is noticed before it becomes the leader.

All access to the destination happens in a child process (see `destination`). A failure never stops the node.
"""

from __future__ import annotations

import asyncio
import logging
import math
import socket
import subprocess
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from typing import Final

import msgspec

from quorate.common.backoff import RetryDelays
from quorate.common.runtime.random_source import RandomSource
from quorate.net.http1.messages import AnyResponse, StreamingResponse
from quorate.net.wire.admin import BackupStatus
from quorate.node.backup import destination
from quorate.node.backup.destination import MAX_CLOCK_SKEW_S, Job, JobResult
from quorate.node.config.config import NodeConfig
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.storage.snapshotter import SnapshotError
from quorate.services.api import stored_credentials
from quorate.services.membership.store import ClusterStore

_log = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 0.25
FIRST_RETRY_DELAY_S: Final = 5
MAX_CHECK_INTERVAL_S: Final = 300
"""The longest time between two listings of the destination, and between two attempts at a backup that is due."""
LIST_TIMEOUT_S: Final = 60
EXIT_WAIT_S: Final = 2.0
SETTLE_S: Final = 1
"""A change of access control takes several requests, so its backup waits for a pause of this length."""
MAX_BACKUPS_PER_INTERVAL: Final = 4
"""Limits the backups that follow such changes, because each one displaces the oldest backup."""


def describe_access_control(members: ClusterStore, groups: Collection[ReplicatedGroup]) -> dict[int, tuple[str, ...]]:
    """Return the names of the access controls that each group records. A replica that is catching up is omitted."""
    return {
        group.group_id: members.credentials.required if group.store is members else stored_credentials(group.store)
        for group in groups
        if group.has_applied_read_index and not group.is_one_of_shards
    }


class BackupSchedule:
    """Runs one node's part of the scheduled backups, and reports their state."""

    def __init__(
        self,
        config: NodeConfig,
        cluster_id: Callable[[], str],
        is_leader: Callable[[], bool],
        open_backup: Callable[[], Awaitable[AnyResponse]],
        wall_ms: Callable[[], int],
        random: RandomSource,
        access_control: Callable[[], dict[int, tuple[str, ...]]] = dict,
    ) -> None:
        """`cluster_id` is empty until the node is a member. `open_backup` is the handler of `GET /backup`.

        `access_control` returns the result of `describe_access_control`. A change makes a backup due, so that a
        restore of the newest backup does not undo it.
        """
        self._access_control = access_control
        self._last_access_control: dict[int, tuple[str, ...]] = {}
        self._access_changed_s = -1
        self._saved_s: deque[int] = deque(maxlen=MAX_BACKUPS_PER_INTERVAL)
        """The times of this node's latest backups. All times are in Unix seconds."""
        self._config = config
        self._settings = config.backup
        self._cluster_id = cluster_id
        self._is_leader = is_leader
        self._open_backup = open_backup
        self._wall_ms = wall_ms
        self._random = random
        self._newest_s = 0
        self._failures = 0
        self._list_problem = self._save_problem = ""
        self._process: subprocess.Popen[bytes] | None = None

    def describe(self) -> BackupStatus | None:
        """Return the `backup` field of the status document, which is None if no backups are scheduled."""
        if not self._settings.destination:
            return None
        return BackupStatus(
            destination=self._settings.destination,
            interval_s=self._settings.interval_s,
            last_success_s=self._newest_s,
            failures=self._failures,
            problem=self._list_problem or self._save_problem or None,
        )

    async def run(self) -> None:
        """Follow the schedule until cancelled."""
        loop = asyncio.get_running_loop()
        check_interval_s = min(self._settings.interval_s, MAX_CHECK_INTERVAL_S)
        checked_at_s, retry_delay_s = -math.inf, 0.0
        backoff = RetryDelays(FIRST_RETRY_DELAY_S, check_interval_s, self._random)
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            self.note_access_control()
            delay_s = retry_delay_s if self._should_save() else check_interval_s
            if not self._cluster_id() or loop.time() < checked_at_s + delay_s:
                continue
            failures = self._failures
            await self._check()
            checked_at_s = loop.time()
            if self._failures > failures:
                retry_delay_s = backoff.next_delay_s()
            else:
                retry_delay_s = 0.0
                backoff.reset()

    def note_access_control(self) -> None:
        """Look for a change. The node also calls this before it reports its credentials, which may cause one."""
        current = self._access_control()
        if any(self._last_access_control.get(group, names) != names for group, names in current.items()):
            self._access_changed_s = self._wall_ms() // 1000
        self._last_access_control = current

    def _should_save(self) -> bool:
        now_s, interval_s = self._wall_ms() // 1000, self._settings.interval_s
        is_recent = -MAX_CLOCK_SKEW_S <= now_s - self._newest_s < interval_s
        is_outdated = self._newest_s <= self._access_changed_s < now_s - SETTLE_S
        has_room = sum(now_s - saved_s < interval_s for saved_s in self._saved_s) < MAX_BACKUPS_PER_INTERVAL
        return self._is_leader() and (not is_recent or (is_outdated and has_room))

    async def _check(self) -> None:
        """Find the newest backup, and save another one if that is this node's duty."""
        if not self._is_leader():
            self._save_problem = ""
        listing = await self._attempt(self._create_job(should_save=False))
        self._list_problem = listing.problem
        if listing.problem:
            return
        self._newest_s = listing.newest_s
        if not self._should_save():
            return
        job = self._create_job(should_save=True)
        attempt = asyncio.create_task(self._attempt(job))
        try:
            while not (await asyncio.wait([attempt], timeout=POLL_INTERVAL_S))[0]:
                if not self._is_leader():
                    _log.info("abandoned a scheduled backup, because this node is no longer the leader")
                    return
        finally:
            attempt.cancel()
        result = attempt.result()
        self._save_problem = result.problem
        if result.newest_s:
            self._newest_s = result.newest_s
            self._saved_s.append(result.newest_s)
            _log.info("saved the backup %s to %s", result.saved_name, job.destination)
        for node in result.skipped_nodes:
            _log.warning("the backup lacks any writes to eventually consistent objects that only node %d held", node)

    def _create_job(self, *, should_save: bool) -> Job:
        settings = self._settings
        return Job(
            settings.destination,
            settings.s3_endpoint,
            f"{self._config.cluster}-{self._cluster_id()}",
            self._config.node,
            self._wall_ms() // 1000,
            settings.keep,
            settings.timeout_s if should_save else min(settings.timeout_s, LIST_TIMEOUT_S),
            should_save,
        )

    async def _attempt(self, job: Job) -> JobResult:
        """Run a job, and count and log its failure."""
        try:
            async with asyncio.timeout(job.timeout_s):
                result = await self._run_job(job)
        except TimeoutError:
            action = "saving to" if job.should_save else "listing"
            result = JobResult(problem=f"{action} {job.destination} timed out (the limit is {job.timeout_s} s)")
        except Exception as error:
            if not isinstance(error, SnapshotError | OSError):
                _log.exception("unexpected error in a scheduled backup")
            result = JobResult(problem=str(error) or type(error).__name__)
        if result.problem:
            self._failures += 1
            _log.error("scheduled backups are failing: %s", result.problem)
        return result

    async def _run_job(self, job: Job) -> JobResult:
        loop = asyncio.get_running_loop()
        await self._wait_for_exit()
        ours, theirs = socket.socketpair()
        with ours:
            with theirs:
                process = self._process = _start_process(job, theirs)
            try:
                ours.setblocking(False)
                if job.should_save:
                    with suppress(BrokenPipeError, ConnectionResetError):  # The child's response gives the reason.
                        await self._send_backup(ours)
                line = b""
                with suppress(ConnectionResetError):
                    while not line.endswith(b"\n") and (data := await loop.sock_recv(ours, 4096)):
                        line += data
            finally:
                process.kill()
        await self._wait_for_exit()
        if not line.endswith(b"\n"):
            raise OSError(f"the backup process exited with code {process.returncode}")
        return msgspec.json.decode(line, type=JobResult)

    async def _wait_for_exit(self) -> None:
        """Reap the last child. One that hangs in the kernel cannot be killed, and more of them must not pile up."""
        deadline_s = asyncio.get_running_loop().time() + EXIT_WAIT_S
        while self._process is not None and self._process.poll() is None:
            if asyncio.get_running_loop().time() >= deadline_s:
                raise OSError(f"process {self._process.pid} hangs while it accesses {self._settings.destination}")
            await asyncio.sleep(0.02)

    async def _send_backup(self, connection: socket.socket) -> None:
        response = await self._open_backup()
        if not isinstance(response, StreamingResponse):
            raise SnapshotError(msgspec.json.decode(response.body)["problem"])
        try:
            async for chunk in response.chunks:
                await asyncio.get_running_loop().sock_sendall(connection, chunk)
                await asyncio.sleep(0)  # Sending does not yield while the child keeps up.
        finally:
            await response.close()
        connection.shutdown(socket.SHUT_WR)


def _start_process(job: Job, connection: socket.socket) -> subprocess.Popen[bytes]:
    # `Popen` uses vfork. uvloop's subprocesses use fork, which blocks the loop while it copies the page tables.
    return subprocess.Popen(
        [sys.executable, "-P", "-m", destination.__name__, msgspec.json.encode(job).decode()],
        stdin=connection.fileno(),
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
