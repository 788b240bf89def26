"""Restores the backups of a simulated run as new clusters, and checks their objects against the run's history.

A restored cluster must have every write that was acknowledged before its backup began. It may have any later request,
but only whole and at most once, and it must run the tasks that those requests scheduled. The restored node loses power
once, while it resolves the transactions and slot moves that the backup caught in progress. It must run no
activity until it is resumed, and then finish its workflows without denying an effect of the original cluster.

That cluster is then lost too, and the backup is restored again. Its revisions must exceed all that the first had used.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

from quorate.consensus.api.replica import NodeId
from quorate.node.disaster_recovery import RecoveryError, RecoveryOptions, inspect_backup, restore_backup
from quorate.node.revision_bump import BumpToClock
from quorate.services.sharded import ShardedService
from quorate.simulation.harness.cluster import ClusterSettings, SimulatedCluster, client_host
from quorate.simulation.harness.shard_operator import SavedBackup, resume_activities
from quorate.simulation.harness.workload import Workload
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.runtime.machine import EPOCH_MS
from quorate.simulation.runtime.scheduler import Simulation, UnhandledError
from quorate.simulation.runtime.violation import Violation, format_error
from quorate.simulation.workloads.objects.checker import ObjectsHistory
from quorate.simulation.workloads.objects.client import HISTORY_KEY, read_log
from quorate.simulation.workloads.objects.observed_store import ObservedStore, stored_arguments
from quorate.simulation.workloads.objects.transport import RETRY_DELAY_S, SimulatedObjects
from quorate.simulation.workloads.objects.workflows.client import find_workflow_violation
from quorate.storage.backup import CorruptBackupError

RESTORED_KEY: Final = "backups restored"
MAX_RESTORES: Final = 2
"""The number of backups that one run restores."""
MAX_POWER_LOSS_DELAY_S: Final = 2.0
TIMEOUT_S: Final = 90.0


def find_restore_violations(
    workload: Workload, cells: Sequence[str], create_service: Callable[[NodeId, StateHashChecker], ShardedService]
) -> Iterator[Violation]:
    """Restore some of the run's backups, unless they also hold other services, and yield what is wrong with them."""
    history = workload.shared.get(HISTORY_KEY)
    if workload.world is None or history is None or workload.plan.service != "objects":
        return
    random, shards = Random(f"{workload.plan.seed}/restores"), workload.world.shards
    for backup in random.sample(shards.backups, min(MAX_RESTORES, len(shards.backups))):
        expected = _history_before(history, backup.started_s)
        restored = _RestoredCluster(Random(random.random()), create_service, shards.invariants.latest_time_ms)
        try:
            restored.restore(backup, workload.world.cluster.releases.get(0, ()))
            problems = [*expected.violations(restored.read_final_logs(expected, cells))]
            problems += restored.finish_workflows(history)
            problems += restored.restore_again(backup)
        except (Violation, UnhandledError, RecoveryError, CorruptBackupError, TimeoutError) as error:
            problems = [("recovery", format_error(error))]
        finally:
            restored.close()
        workload.coverage[RESTORED_KEY] += 1
        for check, text in problems:
            yield Violation("restore", f"the backup from {backup.started_s:.6f} s failed the check of {check}: {text}")


def _history_before(history: ObjectsHistory, time_s: float) -> ObjectsHistory:
    """Return the requests, without the responses that arrived after `time_s`."""
    before = ObjectsHistory(history.losses)
    for request in history.requests:
        is_known = request.ended_s is not None and request.ended_s < time_s
        before.requests.append(
            request if is_known else replace(request, ended_s=None, read_versions={}, written_versions={})
        )
    return before


class _RestoredCluster:
    """A cluster of one node, in a simulation of its own, whose clock continues from the end of the original run."""

    def __init__(
        self, random: Random, create_service: Callable[[NodeId, StateHashChecker], ShardedService], time_ms: int
    ) -> None:
        self._random = random
        self._start_time_ms = max(time_ms, EPOCH_MS)
        self._simulation = Simulation(random.getrandbits(64))
        self._checker = StateHashChecker(self._simulation.stop)
        self._checker.on_report = lambda attempt: self._simulation.stop(
            Violation("paused activities", f"an attempt of {attempt.workflow} started before activities were resumed")
        )
        services = [create_service(0, self._checker)]
        self._cluster = SimulatedCluster(self._simulation, ClusterSettings(1, services))

    def restore(self, backup: SavedBackup, release: tuple[str, ...]) -> None:
        """Restore the backup, and start the node with this release, which may be newer than the backup's code."""
        self._cluster.releases[0] = release
        self._write_data_dir(backup, client_host(0))
        self._start()
        self._simulation.run_until(self._simulation.now_s + self._random.uniform(0, MAX_POWER_LOSS_DELAY_S))
        self._cluster.kill(0, power_loss=True)
        self._start()

    def restore_again(self, backup: SavedBackup) -> list[tuple[str, str]]:
        """Replace the cluster's data with the backup, and return (check, description) if revisions would repeat."""
        stores = [group.store for group in self._cluster.nodes[0].groups()]
        used = max(store.revision for store in stores if isinstance(store, ObservedStore))
        self._cluster.kill(0)
        self._cluster.wipe(0)
        written = self._write_data_dir(backup, client_host(3))
        if (restored := min(store.revision for store in written)) > used:
            return []
        return [("fencing tokens", f"a second restore starts at revision {restored}, but the first reached {used}")]

    def _write_data_dir(self, backup: SavedBackup, host: str) -> list[ObservedStore]:
        """Restore the backup to the node's disk, and return the stores that were written."""
        disk = self._cluster.disks[0]
        stores: dict[int, ObservedStore] = {}

        def create_store(_: str, shard: int) -> ObservedStore:
            # A restore changes the stores without applying a command, so their states must not be compared.
            stores[shard] = ObservedStore(StateHashChecker(lambda _: None), 0, shard)
            return stores[shard]

        with tempfile.TemporaryDirectory(prefix="quorate-") as directory:
            path = Path(directory, "backup")
            path.write_bytes(backup.data)
            source = inspect_backup(path, create_store)
            clock = BumpToClock(max(self._start_time_ms, source.saved_ms) + int(self._simulation.now_s * 1000))
            options = RecoveryOptions("e" * 32, "f" * 32, 0, self._cluster.peer_address(0), revision_bump=clock)
            machine = self._simulation.boot(host)
            disk.attach(machine)
            self._simulation.run(machine, restore_backup(disk, path, source, options))
            disk.detach()
        self._cluster.settings = replace(self._cluster.settings, protocol=source.protocol)
        return [*stores.values()]

    def _start(self) -> None:
        self._cluster.start(0)
        # Each boot gets a random clock. If it went back, the tasks that were postponed before would wait that long.
        machine = self._cluster.machine(0)
        machine.wall_offset_ms += self._start_time_ms + int(self._simulation.now_s * 1000) - machine.wall_ms()

    def read_final_logs(self, expected: ObjectsHistory, cells: Sequence[str]) -> dict[str, list[str]]:
        """Return the log of each cell once the scheduled tasks have run. Raises `Violation` if they do not."""

        async def read() -> dict[str, list[str]]:
            pending = ["the reads of the cells"]
            try:
                async with (
                    asyncio.timeout(TIMEOUT_S),
                    SimulatedObjects(self._cluster.client_addresses(), self._random) as client,
                ):
                    while True:
                        logs = {key: await read_log(client, key) for key in cells}
                        if not (pending := expected.pending_follow_ups(logs)):
                            return logs
                        await asyncio.sleep(5 * RETRY_DELAY_S)
            except TimeoutError:
                raise Violation("liveness", f"the restored cluster never finished {', '.join(pending)}") from None

        return self._simulation.run(self._simulation.boot(client_host(1)), read())

    def finish_workflows(self, history: ObjectsHistory) -> list[tuple[str, str]]:
        """Resume the activities, and return (check, description) for the first workflow that ends wrongly."""
        workflows, machine = history.workflows.for_restore(), self._cluster.machine(0)

        def advance_clock(time_ms: int) -> None:
            machine.wall_offset_ms += max(time_ms - machine.wall_ms(), 0)

        async def finish() -> list[tuple[str, str]]:
            async with SimulatedObjects(self._cluster.client_addresses(), self._random) as client:
                found = await find_workflow_violation(workflows, history.losses, client)
            return [found] if found else []

        self._checker.on_report, workflows.advance_clocks = workflows.on_attempt, advance_clock
        workflows.resume_activities = partial(resume_activities, self._cluster, self._random)
        workflows.stored_arguments = partial(stored_arguments, self._cluster)
        return self._simulation.run(self._simulation.boot(client_host(2)), asyncio.wait_for(finish(), TIMEOUT_S))

    def close(self) -> None:
        for host in [*self._simulation.machines]:
            self._simulation.kill(host)
