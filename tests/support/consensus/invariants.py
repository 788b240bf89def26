"""Checks the simulator's invariants on a `SimCluster`.

A `SimCluster` exposes the internals of every server, so it allows stricter checks than a simulation of whole nodes:
each replica's commit index after every step, and the exact contents of each snapshot.
"""

from __future__ import annotations

from quorate.consensus.api.membership import Configuration, is_configuration
from quorate.consensus.api.records import Entry, RecoveredState, SaveEntry
from quorate.consensus.api.replica import Effects, Event, Leadership, NodeId, Role
from quorate.simulation.invariants.common import GroupInvariants
from quorate.simulation.runtime.violation import Violation
from tests.support.consensus.sim_cluster import Server, SimCluster


def require(condition: bool, message: str) -> None:
    if not condition:
        raise Violation("consensus invariant", message)


class InvariantChecker:
    """Checks the protocol-independent invariants after every step. Attach it to a newly created cluster."""

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        # All servers share one clock, so the times that they report are exact.
        initial_voters = [
            node for node, server in cluster.servers.items() if server.config.initial_configuration.voters
        ]
        self.group = self.make_group_invariants(initial_voters)
        self._announced: dict[NodeId, Leadership] = {}
        self._reported_configs: dict[NodeId, tuple[Configuration, int]] = {}
        """The last configuration that each server reported, and its version if it was committed and final then
        (otherwise -1).
        """
        for server in cluster.servers.values():
            self._on_restart(server, server.durable.recover())
        cluster.restart_observers.append(self._on_restart)
        cluster.step_observers.append(self._on_step)

    def make_group_invariants(self, voters: list[NodeId]) -> GroupInvariants:
        """Create the group invariants for the protocol. The default assumes a log without holes."""
        return GroupInvariants(voters, clock_slack_s=0)

    @property
    def committed(self) -> list[Entry]:
        """Every entry that any replica has ever considered committed, starting at index 1."""
        return self.group.committed

    @property
    def elections(self) -> int:
        return self.group.counts.elections

    @property
    def reads_confirmed(self) -> int:
        return self.group.counts.reads_confirmed

    @property
    def config_changes(self) -> int:
        """The number of committed configuration entries."""
        return sum(is_configuration(entry.payload) for entry in self.committed)

    def _check_configuration(self, server: Server, effects: Effects, commit_index: int) -> None:
        """Check that membership changes happen one at a time, and that consecutive quorums intersect.

        See the Raft thesis, section 4.3.
        """
        node, replica = server.config.node_id, server.running()
        view = self.group.views[node]
        latest = replica.configuration()
        require(
            latest == view.configuration,
            f"server {node} uses the configuration {latest}, but its log contains {view.configuration}",
        )
        committed = not view.config_changes or view.config_changes[-1][0] <= commit_index
        committed_version = latest.version if committed and not latest.is_joint else -1
        require(
            replica.committed_config_version() == committed_version,
            f"server {node} reports the wrong committed configuration version: {replica.committed_config_version()}",
        )
        reported = self._reported_configs.get(node)
        if effects.configuration is not None:
            require(
                effects.configuration == latest,
                f"server {node} reported a configuration that is not its latest: {effects.configuration}",
            )
            self._reported_configs[node] = (latest, committed_version)
        elif reported is not None and committed_version >= 0:
            require(
                reported == (latest, committed_version),
                f"server {node} last reported {reported}, but is at {latest}, {committed_version}",
            )
        appends_config = any(isinstance(r, SaveEntry) and is_configuration(r.entry.payload) for r in effects.records)
        # In Paxos, the entries that a new leader adopts during its election were appended by earlier leaders.
        is_elected = effects.leadership is not None and not effects.leadership.ready
        if appends_config and view.leadership.role is Role.LEADER and not is_elected:
            previous_index = view.config_changes[-2][0] if len(view.config_changes) > 1 else 0
            require(
                previous_index <= commit_index,
                f"leader {node} appended {latest} before the configuration at index {previous_index} was committed",
            )
            previous = view.quorum_configuration
            if previous.is_joint:
                is_valid_successor = not latest.is_joint and latest.voters == previous.voters
            else:
                is_valid_successor = previous.voters == (latest.old_voters or latest.voters)
            require(is_valid_successor, f"leader {node} appended {latest}, which may not follow {previous}")

    def _on_restart(self, server: Server, recovered: RecoveredState) -> None:
        config = server.config
        self.group.on_start(
            config.node_id, recovered, self.cluster.now_ms, config.initial_configuration, config.incarnation
        )
        self._announced.pop(server.config.node_id, None)
        self._reported_configs.pop(server.config.node_id, None)

    def _on_step(self, server: Server, event: Event, effects: Effects) -> None:
        node = server.config.node_id
        if effects.install is not None:
            index = effects.install.index
            require(
                list(server.snapshots[index]) == self.committed[:index],
                f"the snapshot at index {index} differs from the committed log",
            )
        self.group.on_step(node, event, effects, self.cluster.now_ms, self.cluster.now_ms / 1000)
        status = server.running().status()
        self.group.learn_commit(node, status.commit_index)
        self.group.check_contact(node, server.running().quorum_contact_ms())
        if effects.leadership is not None:
            self._announced[node] = effects.leadership
        self._check_configuration(server, effects, status.commit_index)
        announced = self._announced.get(node)
        if announced is not None:
            actual = Leadership(status.role, status.leader, status.term, status.ready)
            require(announced == actual, f"server {node} announced {announced}, but is {actual}")
