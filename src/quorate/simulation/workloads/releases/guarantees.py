"""Records what the deployments promise to the clients, from the code that the members run.

Faults can remove or wipe the only member with a release, which rolls that release back. A guarantee therefore lasts
only while the release has a *holder*: a member that has accepted it, and has kept its code and its data since.
"""

from __future__ import annotations

from typing import Final

from quorate.services.objects.router import ObjectsRouter
from quorate.simulation.harness.world import World
from quorate.simulation.workloads.releases.shop import Release, closing_change


class Guarantees:
    """The state that the operator and the clients share. All times are true time."""

    def __init__(self, world: World) -> None:
        self.stable: Release = ()
        """The last release that is not going to be rolled back. Clients may store its fields."""
        self.newest: Release = ()
        """The release whose fields clients send, even before a node has accepted it."""
        self.announced_s: Final[dict[str, float]] = {}
        """For each change with a holder, the time since which all nodes have known its schema."""
        self.completed_s: Final[dict[str, float]] = {}
        """For each change with a holder, the time at which its rollout was complete."""
        self.withdrawn_s: Final[dict[str, float]] = {}
        """For the change that is being rolled back, the time since which all nodes have known of the rollback."""
        self.lost_holder_count = 0
        """The number of holders that were removed or have lost their data."""
        self.may_open: Final[set[str]] = set()
        """The closing changes whose rules the operator has asked to loosen."""
        self.paused_request = ""
        """The method that clients do not call, so that its tasks finish and a release can be accepted."""
        self.awaited_request = ""
        """The request that clients should send soon, because the operator waits for it."""
        self.succeeded_s: Final[dict[str, float]] = {}
        """For each kind of request, the start of the last one that has succeeded."""
        self.is_finished = False
        """Whether the last deployment has ended."""
        self._world: Final = world
        self._holders: Final[dict[int, tuple[Release, str]]] = {}
        """The release and the incarnation of each holder."""
        self._opened: Final[set[str]] = set()

    def router(self, node: int) -> ObjectsRouter | None:
        """Return the router of a node that is serving with the release that was last deployed to it."""
        cluster = self._world.cluster
        if not cluster.is_serving(node) or cluster.machine(node).release != cluster.releases.get(node, ()):
            return None
        routers = [hosted.router for hosted in cluster.nodes[node].routers()]
        return next((router for router in routers if isinstance(router, ObjectsRouter)), None)

    def is_holder(self, node: int) -> bool:
        return node in self._holders

    def is_secret(self, closing: str) -> bool:
        """Return whether clients must still be kept from the data that was written under this closing change."""
        if closing not in self._opened:
            self.update()
        return closing not in self._opened

    def update(self) -> None:
        """Find the holders, and end the guarantees that have none."""
        cluster, latest = self._world.cluster, self._world.operator.latest_members()
        for node in cluster.all_node_ids:
            release = cluster.releases.get(node, ())
            if node not in self._holders and self._is_registered(node):
                self._holders[node] = release, cluster.nodes[node].local_identity().incarnation
            if node in self._holders:
                held, incarnation = self._holders[node]
                member = None if latest is None else latest.members.get(node)
                if held != release or (latest is not None and (member is None or member.incarnation != incarnation)):
                    del self._holders[node]
                    self.lost_holder_count += held == release
        releases = [release for release, _ in self._holders.values()]
        for times_s in (self.announced_s, self.completed_s):
            for change in {*times_s}.difference(*releases):
                del times_s[change]
        if self.stable not in releases:
            self.withdrawn_s.clear()
        self._opened.update(self.may_open.difference(map(closing_change, releases)))

    def _is_registered(self, node: int) -> bool:
        if (router := self.router(node)) is None or router.catalogue is None:
            return False
        status = router.describe_schemas()
        return any(each.number == status.number and node in each.nodes for each in status.registered)
