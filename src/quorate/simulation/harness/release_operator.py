"""A simulated administrator who deploys releases of the objects' code, by restarting one node at a time.

A release is the list of changes that led to it. `workloads.objects.releases` turns it into classes, and the nodes
register and check them with the production code. The operator checks their verdicts.
"""

from __future__ import annotations

from random import Random
from types import MappingProxyType
from typing import Final

from quorate.services.objects.router import ObjectsRouter
from quorate.simulation.harness.world import World
from quorate.simulation.runtime.violation import Violation

ADDED_FIELD: Final = "added field"
RENAMED_FIELD: Final = "renamed field"
NEW_METHOD: Final = "new method"
UNSET_FIELD: Final = "unset field"
"""An added field that the code never sets. This release is rolled back."""
INCOMPATIBLE: Final = "incompatible change"
"""A field is renamed without an upgrade. This release must be refused, and is then rolled back."""
RENAMED_ARGUMENT: Final = "renamed argument"
"""A field is renamed in the argument of a task that is always pending. This release must be refused too."""
TOGGLED_INDEX: Final = "toggled index"
"""Adds an index, or drops it if the previous release has it. It accompanies every change that is not refused."""
INDEX_KEYS: Final = ("rollouts that drop an index", "rollouts that add an index")
REFUSED_CHANGES: Final = (INCOMPATIBLE, RENAMED_ARGUMENT)
COVERAGE_KEYS: Final = MappingProxyType(
    {
        ADDED_FIELD: "rollouts of an added field",
        RENAMED_FIELD: "rollouts of a renamed field",
        NEW_METHOD: "rollouts of a new method",
        UNSET_FIELD: "rollbacks of an added field",
        INCOMPATIBLE: "releases refused",
        RENAMED_ARGUMENT: "releases refused for their tasks",
    }
)
HANDED_OVER_KEY: Final = "work handed to newer code"
POLL_INTERVAL_S: Final = 0.1
GRACEFUL_STOP_S: Final = 0.4
MAX_VERDICT_WAIT_S: Final = 5.0
"""After this time the operator continues with the next node, because other faults may keep this one down for long."""


class ReleaseOperator:
    """Rolls out one release after another until it is stopped. `pause_s` is the average time between two restarts."""

    def __init__(self, world: World, random: Random, pause_s: float) -> None:
        self._world: Final = world
        self._cluster: Final = world.cluster
        self._random: Final = random
        self._pause_s: Final = pause_s
        self._changes: list[str] = []
        """The kinds of change that have not occurred in this round."""
        self._stable = self._target = self._cluster.served_release
        """The last release that is not going to be rolled back, and the one that is being deployed."""
        self._change = ""
        """The kind of change in the current rollout or rollback."""
        self._remaining: list[int] = []
        self._awaited: int | None = None
        """The node that was restarted last, until it has accepted or refused its code."""
        self._last_number = 0
        self._last_release = self._stable
        """The release with the highest schema number that a node has run, which is `_last_number`."""
        self._next_step_s = 0.0
        self._handed_counts: dict[int, int] = {}
        self._is_stopped = False

    def poll(self) -> None:
        """Take the next step if it is due, and schedule the next poll."""
        if self._is_stopped:
            return
        simulation = self._world.simulation
        simulation.after(POLL_INTERVAL_S, self.poll)
        routers = _routers(self._world)
        for node, router in routers.items():
            count = router.newer_code.handed_count
            self._world.coverage[HANDED_OVER_KEY] += max(count - self._handed_counts.get(node, count), 0)
            self._handed_counts[node] = count
            if router.schemas.number > self._last_number:
                self._last_number, self._last_release = router.schemas.number, self._cluster.machine(node).release
            if self._check_verdict(node, router) and node == self._awaited:
                self._on_verdict()
        if simulation.now_s < self._next_step_s:
            return
        if self._remaining:
            self._deploy(self._remaining.pop())
        elif self._change:
            self._finish_rollout()
        elif any(_has_cells(router) for router in routers.values()):
            self._start_rollout()

    def stop(self) -> None:
        """Restart all nodes that do not run the stable release, so that no data needs a node that may be removed."""
        self._is_stopped = True
        for node in self._cluster.all_node_ids:
            if self._cluster.releases.get(node, ()) != self._stable:
                self._cluster.releases[node] = self._stable
                self._world.crash(node)()

    def _check_verdict(self, node: int, router: ObjectsRouter) -> bool:
        """Return whether the node has accepted or refused the target release. Report a wrong decision."""
        release, is_refused = self._cluster.machine(node).release, router.schemas.is_refused
        if release != self._target or (router.catalogue is None and not is_refused):
            return False
        if is_refused and router.schemas.describe().is_pending:
            return False  # Later code was registered before this node's. It hands on requests until it has registered.
        if is_refused and router.schemas.describe().superseded is not None:
            is_refused = False  # It takes over when the last node with the later code has been rolled back.
        if is_refused != any(change.startswith(REFUSED_CHANGES) for change in release):
            text = f"node {node} has {'refused' if is_refused else 'accepted'} the release with {', '.join(release)}"
            self._world.on_violation(Violation("releases", text))
        if release == self._stable:
            self._cluster.served_release = release
        return True

    def _on_verdict(self) -> None:
        self._awaited = None
        self._next_step_s = self._world.simulation.now_s + self._random.uniform(0, 2 * self._pause_s)
        if self._change in REFUSED_CHANGES and self._target != self._stable:
            self._world.coverage[COVERAGE_KEYS[self._change]] += 1

    def _start_rollout(self) -> None:
        if not self._changes:
            self._changes = self._random.sample([*COVERAGE_KEYS], len(COVERAGE_KEYS))
        self._change = self._changes.pop()
        self._cluster.release_count += 1
        self._target = (*self._stable, f"{self._change} {self._cluster.release_count}")
        if self._change not in REFUSED_CHANGES:
            self._target += (f"{TOGGLED_INDEX} {self._cluster.release_count}",)
            self._world.coverage[INDEX_KEYS[has_toggled_index(self._target)]] += 1
        self._remaining = self._random.sample([*self._world.in_service], len(self._world.in_service))
        if self._change in REFUSED_CHANGES:
            del self._remaining[max(self._random.randrange(len(self._remaining)), 1) :]
        elif self._change == UNSET_FIELD:
            del self._remaining[self._random.randint(1, len(self._remaining)) :]
        else:
            if self._change != NEW_METHOD and self._random.random() < 0.5:
                # Calls of the method produce newer data at once, while the leaders still run the older code.
                self._target += (f"{NEW_METHOD} {self._cluster.release_count}",)
            self._stable = self._target

    def _finish_rollout(self) -> None:
        """Roll back a release that is not stable, or update the nodes that have joined during the rollout."""
        if self._target != self._stable and self._awaits_registration():
            return
        self._target = self._stable
        outdated = [node for node in self._cluster.all_node_ids if self._cluster.releases.get(node, ()) != self._stable]
        self._remaining = [node for node in outdated if node in self._world.in_service]
        if not self._remaining and not self._awaits_registration():
            self._cluster.releases.update(dict.fromkeys(outdated, self._stable))
            self._world.coverage[COVERAGE_KEYS[self._change]] += self._change not in REFUSED_CHANGES
            self._change = ""

    def _awaits_registration(self) -> bool:
        """Return whether the release with an unset field, or its rollback, has yet to become the last schema.

        The next release lacks that field, so it is rightly refused until the rollback is registered. The verdicts do
        not show this, because a restarted node may accept its code from a stale registry. The release itself is
        awaited because a registration in flight could otherwise commit after the rollback.

        Other faults can delay both without limit, so the deadline applies only at the end of the run.
        """
        is_deployed = any(self._cluster.releases.get(node, ()) == self._target for node in self._world.in_service)
        return self._change == UNSET_FIELD and is_deployed and self._last_release != self._target

    def _deploy(self, node: int) -> None:
        self._awaited, self._next_step_s = node, self._world.simulation.now_s + MAX_VERDICT_WAIT_S
        restart_node(self._world, self._random, node, self._target)


def is_last_schema_running(world: World) -> bool:
    """Return whether some node runs the schema that was registered last. Otherwise a rollback is still due."""
    count = max(
        (len(running.members.schemas.records) for running in world.operator.serving_nodes().values()), default=0
    )
    return count == 0 or any(router.schemas.number == count for router in _routers(world).values())


def _routers(world: World) -> dict[int, ObjectsRouter]:
    hosted = [(node, each.router) for node, running in world.cluster.nodes.items() for each in running.routers()]
    return {node: router for node, router in hosted if isinstance(router, ObjectsRouter)}


def restart_node(world: World, random: Random, node: int, release: tuple[str, ...]) -> None:
    """Stop or kill a node, and restart it with a release. A node that is down gets the release at its next start."""
    world.cluster.releases[node] = release
    world.coverage["rollout"] += 1
    world.record_trace("fault", f"rollout: node-{node} gets the release with {', '.join(release) or 'no change'}")
    if world.cluster.is_up(node):
        restart = world.stop(node) if random.random() < 0.5 else world.crash(node)
        world.simulation.after(random.uniform(0, GRACEFUL_STOP_S), restart)


def has_toggled_index(release: tuple[str, ...]) -> bool:
    return sum(change.startswith(TOGGLED_INDEX) for change in release) % 2 == 1


def _has_cells(router: ObjectsRouter) -> bool:
    """Return whether the node stores one of the cells that are never deleted. Without data, all code is compatible."""
    return any(shard.store.objects.keys(b"cell\0a", b"cell\0d", 1) for shard in router.shards.values())
