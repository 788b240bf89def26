"""A simulated cluster whose nodes change their credential settings, checked against a model after every event."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import NamedTuple

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.common.runtime.format_version import NEWEST
from quorate.common.security.principal import ANONYMOUS
from quorate.common.security.required_credentials import OBJECTS_TOKEN, listener_of
from quorate.net.wire.zookeeper.protocol import AclEntry
from quorate.node.config.config import NodeConfig
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.node import Node
from quorate.services.objects.config import ObjectsConfig
from quorate.services.objects.http.listener import HttpListener
from quorate.services.objects.service import make_service
from quorate.services.zookeeper.config import ZooKeeperConfig
from quorate.services.zookeeper.service import ZOOKEEPER
from quorate.simulation.harness.cluster import (
    ADMIN_PORT,
    CLIENT_PORT,
    ClusterSettings,
    SimulatedCluster,
    client_host,
    node_host,
)
from quorate.simulation.liveness.readiness import unready_reason
from quorate.simulation.workloads.objects.releases import load_release
from quorate.simulation.workloads.objects.worker_process import ProcessBehavior, simulated_worker
from quorate.simulation.workloads.objects.workflows.fixtures import serve_post
from tests.support.simulation.credential_model import CredentialModel, Setting
from tests.support.simulation.fault_cluster import FaultHarness

CORE_NODES = 3
POLL_INTERVAL_S = 0.1
_CHECKING = (Setting.REQUIRED, Setting.OPTIONAL)
_OPTIONAL = (Setting.OPTIONAL, Setting.OPTIONAL_AND_ABSENT)


class Admission(NamedTuple):
    """The callers that a client listener admits."""

    with_credential: bool
    without_credential: bool


class _Cluster(SimulatedCluster):
    configure: Callable[[NodeConfig], NodeConfig]
    on_start: Callable[[int], None]

    def start(self, node: int) -> None:
        self.on_start(node)
        super().start(node)

    def config(self, node: int) -> NodeConfig:
        return self.configure(super().config(node))


class CredentialHarness(FaultHarness):
    """Runs three core nodes, a data node and two spares, with ZooKeeper and objects."""

    def __init__(
        self, seed: int, credential: str, token_file: Path, settings: list[Setting], *, is_upgraded: bool = True
    ) -> None:
        self.random = Random(f"{seed}/credentials")
        self.credential, self._token_file = credential, token_file
        self.files = dict(enumerate(settings))
        """The setting of each node's next process."""
        self.setting_of_new_nodes: Setting | None = None
        """If set, it replaces the setting of a node that starts with an empty data directory."""
        self.running: dict[int, Setting] = {}
        self.old_files = set() if is_upgraded else set(range(CORE_NODES + 1))
        """The nodes whose next process announces only the previous format."""
        self.old_processes: set[int] = set()
        self.ready: set[int] = set()
        """The nodes whose latest process has been ready in the newest format."""
        self.informed: set[int] = set()
        """The nodes that have stored what their peers require, because they were ready after all of those."""
        self._ready_index: dict[int, int] = {}
        """The cluster group's applied index when each node was first ready with its data directory."""
        self.members = set(range(CORE_NODES))
        self.expects_no_outage = False
        self.has_acl = False
        self.model = CredentialModel(self.members, [n for n in self.members if settings[n] is Setting.REQUIRED])
        self._membership_version = 0
        self._node_at = {node_host(node): node for node in self.files}
        super().__init__(CORE_NODES, clients=1, seed=seed, spares=2)
        self._poll()

    def _create_cluster(self, settings: ClusterSettings) -> SimulatedCluster:
        objects = make_service(lambda: simulated_worker(load_release(()), ProcessBehavior(), serve_post), HttpListener)
        settings = replace(settings, services=[ZOOKEEPER, objects], shards=2, data_nodes=1)
        cluster = _Cluster(self.simulation, settings, protocols=self._protocols)
        cluster.configure, cluster.on_start = self._configure, self._on_start
        return cluster

    def _on_start(self, node: int) -> None:
        is_new = self.simulation.now_s > 0 and not self.cluster.disks[node].list("")
        if is_new:
            self.files[node] = self.setting_of_new_nodes or self.files[node]
            self.old_files.discard(node)
            self.informed.discard(node)
            self._ready_index.pop(node, None)
        self.old_processes = self.old_processes - {node} | self.old_files & {node}
        self.running[node] = self.files[node]
        self.ready.discard(node)
        self.model.on_start(node, self.files[node], is_new=is_new)

    def _configure(self, config: NodeConfig) -> NodeConfig:
        setting, sections = self.running[config.node], dict(config.service_configs)
        if setting in _CHECKING and self.credential == OBJECTS_TOKEN:
            sections["objects"] = ObjectsConfig(token_file=self._token_file)
        elif setting in _CHECKING:
            sections["zookeeper"] = ZooKeeperConfig(require_authentication=("sasl",))
        return replace(
            config,
            services=("objects",) if config.is_data_node else ("zookeeper", "objects"),
            service_configs=sections,
            optional_credentials=(self.credential,) if setting in _OPTIONAL else (),
        )

    # --- the operator -------------------------------------------------------------------------

    def restart(self, node: int, setting: Setting, down_s: float = 0.1) -> None:
        """Restart a node with the newest release and the given setting."""
        self.files[node] = setting
        self.old_files.discard(node)
        self.simulation.after(down_s, self.world.crash(node, power_loss=self.random.random() < 0.3))

    def roll_out(self, setting: Setting) -> None:
        """Restart the nodes one at a time, and wait until each is ready. Others crash in between."""
        self.setting_of_new_nodes = setting
        for node in self.random.sample(self.cluster.all_node_ids, len(self.cluster.all_node_ids)):
            self.restart(node, setting)
            if node in self.members:
                self._wait_until_ready(node)
                self.world.crash(self.random.choice(sorted(self.members)))()
                self.advance(self.random.uniform(0, 1))
        self.wait_for(lambda: self.members <= self.ready and all(map(self._is_ready, self.members)), 90)

    def store_acl(self) -> None:
        """Create a znode that not every client may change."""

        async def create() -> None:
            client = ZooKeeperClient(self.cluster.client_addresses()[:CORE_NODES], self.random, 8000)
            await client.start()
            await client.create("/private", acl=[AclEntry(1, b"ip", b"10.0.1.1")])
            await client.close()

        self.simulation.run(self.simulation.machines[client_host(0)], create())
        self.advance(1.0)
        self.has_acl = True

    def _wait_until_ready(self, node: int) -> None:
        self.wait_for(lambda: node not in self.members or self._is_ready(node), 90)

    def _is_ready(self, node: int) -> bool:
        return not unready_reason(self.cluster, node)

    # --- checks -------------------------------------------------------------------------------

    def advance(self, duration_s: float) -> None:
        end_s = self.simulation.now_s + duration_s

        def check() -> bool:
            self._check()
            return self.simulation.now_s < end_s

        self.simulation.step_while(check)

    def admission(self, node: int) -> Admission | None:
        """Return whom the node admits, from the objects that its frontend consults. None if it is not listening."""
        listener = listener_of(self.credential)
        if (node_host(node), CLIENT_PORT + (listener == "objects")) not in self.simulation.network.listeners:
            return None
        rule = self.cluster.nodes[node]._credential_rule
        is_accepted = rule._listeners[listener].refusal(ANONYMOUS) is None
        is_checked = self.running[node] in _CHECKING and self.credential not in rule.required.waived
        return Admission(is_accepted, is_accepted and not is_checked)

    def _poll(self) -> None:
        for node in self.members - self.ready:
            group = self.cluster.group(node, CLUSTER_GROUP)
            if group is not None and group.format() == NEWEST and self._is_ready(node):
                self.ready.add(node)
                self._ready_index.setdefault(node, group.applied_index)
                self.model.on_ready(node, self.running[node])
        if self.members <= self._ready_index.keys():
            index = max(self._ready_index.values())
            self.informed |= {node for node in self.ready if self.cluster.applied_index(node, CLUSTER_GROUP) >= index}
        self.simulation.after(POLL_INTERVAL_S, self._poll)

    def _check(self) -> None:
        """Check the node that has run last."""
        assert not self.violations, self.violations[0]
        loop = self.simulation._current_loop
        node = None if loop is None else self._node_at.get(loop.machine.host)
        if node is None or (instance := self.cluster.nodes.get(node)) is None:
            return
        if instance.members.version > self._membership_version:
            self._membership_version = instance.members.version
            self.members = {each.node for each in instance.members.members.values() if each.incarnation}
            without_say = () if self.credential == OBJECTS_TOKEN else self.cluster.data_nodes
            self.model.on_members(self.members.difference(without_say))
        if node in self.members and node not in self.old_processes:
            problem = self._problem(node, instance)
            assert not problem, f"at {self.simulation.now_s:.3f} s, node {node} ({self.running[node]}) {problem}"

    def _problem(self, node: int, instance: Node) -> str:
        # Without a stored record, a node knows only what the peers that it has admitted since its start have told it.
        met = instance._admission._advertised_addresses.keys()
        is_informed = node in self.informed or not self.informed.isdisjoint(met - {*self.cluster.data_nodes})
        if self.model.is_required and is_informed:
            reason = "the cluster requires it"
        elif peers := [peer for peer in self.model.stricter_peers(node) if node in self.informed or peer in met]:
            reason = f"it has never served without it, and nodes {peers} require it"
        else:
            reason = ""
        admission = self.admission(node)
        if admission is not None and admission.without_credential and reason:
            return f"admits callers without {self.credential}, but {reason}"
        if admission is not None and not admission.with_credential and self.expects_no_outage:
            return f"refuses callers with {self.credential} during a correct rollout"
        is_protected = reason or (self.has_acl and is_informed) or (admission and not admission.without_credential)
        is_listening = (node_host(node), ADMIN_PORT) in self.simulation.network.listeners
        if is_protected and is_listening and self.cluster.is_serving(node) and instance._security.authorizer.is_open:
            return f"has an open admin listener, but {reason or 'data is protected'}"
        return ""
