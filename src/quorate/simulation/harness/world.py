"""Injects scheduled faults into a simulated cluster, restarts its nodes, and reports exits that no fault explains.

`World` tracks which nodes are down and for how many reasons, so that the end of one fault does not undo another. It is
also the supervisor, like `quorate up` in production. A node that exits for a reason that a fault explains is restarted,
and a node that was removed from the cluster stays down. Any other exit is a bug.

    world = World(simulation, cluster, observer, clients=10, on_violation=...)
    world.start()
    world.schedule(plan.injections, FAULTS)
    simulation.run_until(plan.duration_s)
    world.heal()
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import TYPE_CHECKING, Protocol

from quorate.common.text import split_list
from quorate.consensus.api.replica import Role
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.membership.peer_admission import RemovedFromClusterError
from quorate.node.storage.snapshotter import CorruptDataError
from quorate.simulation.harness.cluster import SERVICE_GROUP, SimulatedCluster, client_host, node_host
from quorate.simulation.harness.fault_state import FaultState, Undo
from quorate.simulation.harness.group_operator import GroupOperator
from quorate.simulation.harness.operator import SimulatedOperator, members_of
from quorate.simulation.harness.shard_operator import ShardOperator
from quorate.simulation.invariants.observer import InvariantObserver
from quorate.simulation.runtime.message_faults import MessageFaults
from quorate.simulation.runtime.plan import Injection
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.runtime.violation import Violation
from quorate.simulation.tracing.trace import FAULTS_PLACE
from quorate.storage.datadir.metadata import CorruptIdentityError
from quorate.storage.snapshots import CorruptSnapshotError
from quorate.storage.wal.errors import CorruptWalError

if TYPE_CHECKING:
    from quorate.simulation.harness.agent_host import AgentHost

RESTART_DELAY_S = (0.25, 2.0)
"""Minimum and maximum time that the supervisor waits before it restarts a node."""

CORRUPTION_ERRORS = (CorruptWalError, CorruptSnapshotError, CorruptDataError, CorruptIdentityError)
"""Errors with which a node may reject corrupt data. It must never mistake corruption for another release's format."""

MEMBERSHIP_POLL_INTERVAL_S = 0.25

TARGET_GROUP_PERIOD_S = 10.0
"""Injections that start in the same period target the same group, so that a scripted sequence follows one leader."""


class InjectableFault(Protocol):
    """The part of the fault interface that `World` needs to inject a fault."""

    def inject(self, world: World, injection: Injection) -> Undo | None: ...


class World:
    """Injects faults into a simulated cluster, and supervises and restarts its nodes."""

    def __init__(
        self,
        simulation: Simulation,
        cluster: SimulatedCluster,
        observer: InvariantObserver,
        clients: int,
        on_violation: Callable[[Violation], None],
        *,
        message_faults: MessageFaults | None = None,
        coverage: Counter[str] | None = None,
    ) -> None:
        self.simulation = simulation
        self.cluster = cluster
        self.observer = observer
        self.clients = range(clients)
        self.agents: list[AgentHost] = []
        """The hosts of the Consul workload's client agents."""
        self.fault_state = FaultState(simulation, cluster, message_faults)
        self.coverage: Counter[str] = Counter() if coverage is None else coverage
        self.random = Random(f"{simulation.seed}/world")
        """The supervisor's generator. Faults use `random_for`, so that they do not affect each other."""
        self.in_service: dict[int, None] = dict.fromkeys(cluster.initial_nodes)
        """Nodes that should be running, starting with the initial nodes."""
        self.operator = SimulatedOperator(cluster, observer, self.coverage, on_violation)
        self.groups = GroupOperator(cluster, self.operator, self.coverage, on_violation)
        self.shards = ShardOperator(cluster, self.operator, self.groups, self.coverage, on_violation)
        self.on_violation = on_violation
        self.injection_count = 0
        self.withheld: set[int] = set()
        """The nodes that must stay down even after `heal`, because they are being declared lost."""
        self.slow_disk_undos: list[Undo] = []
        """The functions that repair the disks which stay slow after `heal`."""
        self._holds: dict[int, dict[int, None]] = {node: {} for node in cluster.all_node_ids}
        """For each node, the IDs of the `hold_down` calls that currently prevent it from starting."""
        self._last_id = 0
        self._active_faults: dict[int, Undo] = {}
        """Undo functions of the active faults, in the order in which they started."""
        self._healed = False
        self._pending_power_losses: dict[int, Undo] = {}
        """Nodes that will lose power during a disk operation, each with the callback to run then."""
        self._persistent_hangs: dict[int, list[Undo]] = {}
        """The nodes whose disk hangs until they restart, each with the functions that repair the disk then."""
        cluster.on_exit = self._on_node_exit
        cluster.on_lost_history = observer.on_lost_history
        cluster.on_power_loss = self._on_power_loss
        cluster.on_quarantine = self._on_quarantine

    # --- running a plan ----------------------------------------------------------------------

    def start(self) -> None:
        """Start all nodes for the first time."""
        for node in self.in_service:
            self._start(node)
        self._poll_members()

    def _poll_members(self) -> None:
        """Periodically put all members into service, including those whose addition was committed late."""
        for node in members_of(self.operator.poll()):
            self.put_into_service(node)
        self.operator.correct_addresses()
        self.groups.poll()
        self.shards.poll()
        self.simulation.after(MEMBERSHIP_POLL_INTERVAL_S, self._poll_members)

    def schedule(self, injections: Sequence[Injection], faults: Mapping[str, InjectableFault]) -> None:
        """Schedule each injection to start and end at its planned time, until `heal` is called."""
        for injection in injections:
            self.simulation.at(injection.at_s, self.inject, faults[injection.fault], injection)

    def inject(self, fault: InjectableFault, injection: Injection) -> None:
        """Start a fault now, and schedule its end."""
        if self._healed:
            return
        self.injection_count += 1
        undo = fault.inject(self, injection)
        if undo is None:
            return
        self._last_id += 1
        fault_id = self._last_id
        self._active_faults[fault_id] = undo
        self.simulation.after(injection.for_s, self._end_fault, fault_id, injection)

    def has_active_faults(self) -> bool:
        return bool(self._active_faults)

    def _end_fault(self, fault_id: int, injection: Injection) -> None:
        undo = self._active_faults.pop(fault_id, None)
        if undo is not None:
            self.record_trace("fault", f"{injection.fault} ends")
            undo()

    def heal(self) -> None:
        """End all active faults, prevent further ones, and start all nodes that are in service."""
        self._healed = True
        undos, self._active_faults = list(self._active_faults.values()), {}
        for undo in undos:
            undo()
        for node in self.cluster.all_node_ids:
            self._holds[node].clear()
            self._start_unless_held(node)
        self.record_trace("fault", "all faults have ended")

    def repair_slow_disks(self) -> bool:
        """Repair the disks that have stayed slow after `heal`, and return whether there were any."""
        for undo in self.slow_disk_undos:
            undo()
        return bool(self.slow_disk_undos)

    def record_fault(self, injection: Injection, text: str) -> None:
        """Count and trace a fault that actually had an effect."""
        self.coverage[injection.fault] += 1
        self.record_trace("fault", f"{injection.fault}: {text}")

    def record_trace(self, kind: str, text: str, place: str = FAULTS_PLACE) -> None:
        if self.simulation.trace is not None:
            self.simulation.trace.note(place, self.simulation.now_s, kind, text)

    def random_for(self, injection: Injection) -> Random:
        """Return a generator for an injection's random choices, independent of the rest of the plan."""
        return Random(f"{self.simulation.seed}/{injection.fault}/{injection.at_s!r}/{injection.target}")

    # --- targets ---------------------------------------------------------------------------------------

    def service_groups(self) -> list[int]:
        """Return the groups of the services, including those of all shards."""
        self.shards.shard_map()
        return [*dict.fromkeys([*self.cluster.service_groups, *self.shards.groups().values()])]

    def target_group(self, injection: Injection) -> int:
        """Return the group whose leader an injection means by "leader". With one unsharded service, it is its group."""
        groups = self.service_groups()
        if len(groups) == 1:
            return groups[0]
        period = injection.at_s // TARGET_GROUP_PERIOD_S
        return Random(f"{self.simulation.seed}/target group/{period}").choice([*groups, CLUSTER_GROUP])

    def leader(self, group_id: int = SERVICE_GROUP) -> int | None:
        """Return the leader that a quorum recognizes, or otherwise any node that considers itself the leader."""
        leader = self.cluster.leader(group_id)
        if leader is not None:
            return leader
        for node in self.running_nodes():
            group = self.cluster.group(node, group_id)
            if group is not None and group.leadership.role is Role.LEADER:
                return node
        return None

    def running_nodes(self) -> list[int]:
        return [node for node in self.in_service if self.cluster.is_up(node)]

    def target_nodes(self, injection: Injection) -> list[int]:
        """Return the nodes that an injection targets, whether they are up or down.

        A target is a comma-separated list of "all", "leader", "follower", "majority" (which includes the leader), node
        numbers and clients. Clients, and nodes that are not in service, are omitted. If there is no leader, a random
        running node is used instead.
        """
        random = self.random_for(injection)
        members, running = sorted(self.in_service), sorted(self.running_nodes())
        leader = self.leader(self.target_group(injection))
        if leader is None:
            leader = random.choice(running or members)
        others = [node for node in members if node != leader]
        targets: dict[int, None] = {}
        for part in split_list(injection.target):
            if part == "all":
                targets.update(dict.fromkeys(members))
            elif part == "leader":
                targets[leader] = None
            elif part == "follower":
                targets[random.choice([node for node in others if node in running] or others or members)] = None
            elif part == "majority":
                targets.update(dict.fromkeys([leader, *random.sample(others, len(members) // 2)]))
            elif not part.startswith("client-") and int(part) in self.in_service:
                targets[int(part)] = None
        return sorted(targets)

    def target_clients(self, injection: Injection) -> list[str]:
        """Return the hosts of the clients (such as "client-3") that an injection targets."""
        parts = [part for part in split_list(injection.target) if part.startswith("client-")]
        return [client_host(int(part.removeprefix("client-"))) for part in parts]

    def node_hosts(self) -> list[str]:
        """Return the hosts of all nodes. Spares are included, so that an active fault affects them once they start."""
        return [node_host(node) for node in self.cluster.all_node_ids]

    def client_hosts(self) -> list[str]:
        return [*map(client_host, self.clients), *(agent.host for agent in self.agents)]

    # --- crashes and restarts --------------------------------------------------------------------------

    def crash(self, node: int, *, power_loss: bool = False) -> Undo:
        """Kill a node, and keep it down at least until the returned function is called.

        A node that is already down can still lose power, and with it the data that its process had not synced.
        """
        release = self.hold_down(node)
        self._pending_power_losses.pop(node, None)
        if self.cluster.is_up(node):
            unsynced_count = self.cluster.kill(node, power_loss=power_loss)
            self._count_crash(node, unsynced_count, power_loss=power_loss)
        elif power_loss:
            self.simulation.power_off(node_host(node))
            self._count_power_loss(node, self.cluster.disks[node].lose_power(self.random))
        return release

    def crash_client(self, host: str, *, power_loss: bool = False) -> Undo | None:
        """Kill a client and return a function that restarts it, or None if it is not running or cannot restart."""
        machine = self.simulation.machines.get(host)
        if machine is None or machine.restart is None:
            return None
        restart = machine.restart
        self.simulation.kill(host, power_loss=power_loss)
        self.coverage["clients crashed"] += 1
        self.record_trace("crash", "killed", machine.name)

        def undo() -> None:
            restart()
            self.fault_state.apply_clock_faults(host)

        return undo

    def stop(self, node: int) -> Undo:
        """Stop a node as SIGTERM does. The returned function kills it if it is still running, and lets it restart."""
        release = self.hold_down(node)
        machine = self.cluster.machine(node)
        self.cluster.stop(node, lambda: self.record_trace("crash", "stopped gracefully", f"node-{node}"))

        def undo() -> None:
            if machine.alive:
                unsynced_count = self.cluster.kill(node)
                self._count_crash(node, unsynced_count, power_loss=False)
            release()
            self._start_unless_held(node)  # `heal` may have cleared the hold while the node was still stopping.

        return undo

    def cut_power_after(
        self, node: int, operations: int, on_power_loss: Callable[[], None], *, dir_changes: int = 0
    ) -> Undo | None:
        """Cut a node's power after `operations` more disk operations, and keep it down until the fault ends.

        The countdown starts after `dir_changes` files have been created, renamed or removed. `on_power_loss` is called
        when the power fails. Return None if the node is down or already has a countdown.
        """
        if node in self._pending_power_losses or not self.cluster.is_up(node):
            return None
        releases: list[Undo] = []
        disk = self.cluster.disks[node]
        disk.ops_until_power_loss = operations
        disk.dir_changes_until_countdown = dir_changes

        def on_death() -> None:
            releases.append(self.hold_down(node))
            on_power_loss()

        def undo() -> None:
            if self._pending_power_losses.get(node) is on_death:
                del self._pending_power_losses[node]
                disk.ops_until_power_loss = None
                disk.dir_changes_until_countdown = 0
            for release in releases:
                release()

        self._pending_power_losses[node] = on_death
        return undo

    def hold_down(self, node: int) -> Undo:
        """Prevent a node from starting until the returned function is called."""
        self._last_id += 1
        hold_id = self._last_id
        self._holds[node][hold_id] = None
        return lambda: self._release(node, hold_id)

    def until_restart(self, node: int, undo: Undo) -> None:
        """Keep a fault that makes a running node's disk hang until the node restarts. `heal` does not end it."""
        self._persistent_hangs.setdefault(node, []).append(undo)

    def hung_nodes(self) -> list[int]:
        """Return the running nodes whose disk hangs until they restart."""
        return [node for node in self._persistent_hangs if self.cluster.is_up(node)]

    def corrupt(self, node: int, path: str, bit: int) -> None:
        """Flip a bit in a file of a node that is down."""
        assert not self.cluster.is_up(node), f"cannot corrupt the files of node {node} while it is running"
        self.operator.record_corruption(node, path)
        self.cluster.disks[node].flip_bit(path, bit)

    def wipe(self, node: int) -> None:
        """Erase the data directory of a node that is down."""
        self.record_trace("crash", "data directory wiped", f"node-{node}")
        self.cluster.wipe(node)
        self.operator.record_data_loss(node)

    def put_into_service(self, node: int) -> None:
        """Add a node to those that should be running, and start it unless it is held down."""
        if node not in self.in_service:
            self.in_service[node] = None
            self._start_unless_held(node)

    def start_spare(self) -> int | None:
        """Start a node that has an empty data directory and is not a member.

        Return its ID, or None if there is none.
        """
        node = self.operator.pick_spare(self.in_service)
        if node is not None and node not in self.in_service:
            if self.cluster.disks[node].list(""):
                self.wipe(node)
            self.put_into_service(node)
        return node

    def _release(self, node: int, hold_id: int) -> None:
        if hold_id in self._holds[node]:
            del self._holds[node][hold_id]
            self._start_unless_held(node)

    def _start_unless_held(self, node: int) -> None:
        is_held = bool(self._holds[node]) or node in self.withheld
        if not is_held and node in self.in_service and not self.cluster.is_up(node):
            self.coverage["restarts"] += 1
            self._start(node)

    def _start(self, node: int) -> None:
        for undo in self._persistent_hangs.pop(node, ()):
            undo()
        self.record_trace("start", "process starts", f"node-{node}")
        self.cluster.start(node)
        self.fault_state.on_node_started(node)

    def _count_crash(self, node: int, unsynced_count: int, *, power_loss: bool) -> None:
        self.coverage["crashes"] += 1
        if power_loss:
            self._count_power_loss(node, unsynced_count)
        else:
            self.record_trace("crash", "killed", f"node-{node}")

    def _count_power_loss(self, node: int, unsynced_count: int) -> None:
        self.coverage["power losses"] += 1
        if unsynced_count:
            self.coverage["torn writes"] += 1
        self.record_trace("crash", f"power lost with {unsynced_count} unsynced changes", f"node-{node}")

    def _on_power_loss(self, node: int, unsynced_count: int) -> None:
        """Handle a power loss during a disk operation."""
        self._count_crash(node, unsynced_count, power_loss=True)
        on_death = self._pending_power_losses.pop(node, None)
        assert on_death is not None, f"node {node} lost power, but no fault requested it"
        on_death()

    # --- the supervisor ----------------------------------------------------------------------

    def _on_node_exit(self, node: int, error: BaseException, was_serving: bool) -> None:
        """Handle a node that exited on its own: restart it, retire it or report a violation."""
        reason = f"{type(error).__name__}: {error}"
        self.record_trace("crash", f"process exited: {reason}", f"node-{node}")
        self._pending_power_losses.pop(node, None)
        if isinstance(error, RemovedFromClusterError) and self.operator.is_removed(node):
            self.coverage["removed nodes exited"] += 1
            if self.operator.is_expected_to_join(node):
                self._wipe_and_restart(node)
            else:
                del self.in_service[node]
            return
        if node in self.operator.corrupted and isinstance(error, CORRUPTION_ERRORS):
            self._wipe_and_restart(node)
            return
        if not self._is_explained_by_fault(node, error, was_serving):
            self.on_violation(Violation("node failed", f"node {node}: {reason}").caused_by(error))
            return
        if node in self.fault_state.had_failing_syncs and self.random.random() < 0.5:
            # A failing device often takes the whole machine down.
            self._count_power_loss(node, self.cluster.disks[node].lose_power(self.random))
        self.simulation.after(self.random.uniform(*RESTART_DELAY_S), self.hold_down(node))

    def _wipe_and_restart(self, node: int) -> None:
        """Wipe and restart a node, as an operator would after an error that needs manual intervention."""
        self.wipe(node)
        self.simulation.after(self.random.uniform(*RESTART_DELAY_S), self.hold_down(node))

    def _is_explained_by_fault(self, node: int, error: BaseException, was_serving: bool) -> bool:
        """Return whether a disk fault explains the node's exit.

        A failed sync may end a node at any time. A full disk may only prevent it from starting.
        """
        cause = error.__cause__ if error.__cause__ is not None else error
        if not isinstance(cause, OSError):
            return False
        return node in self.fault_state.had_failing_syncs or (
            node in self.fault_state.had_full_disk and not was_serving
        )

    def _on_quarantine(self, node: int, reason: str) -> None:
        """Handle a node that quarantined its corrupt data directory and is restarting with an empty one."""
        self.record_trace("start", f"corrupt data directory quarantined: {reason}", f"node-{node}")
        if node not in self.operator.corrupted:
            self.on_violation(
                Violation("node failed", f"node {node} found corruption that no fault injected: {reason}")
            )
            return
        self.coverage["directories quarantined"] += 1
        self.operator.record_data_loss(node)
