"""Registry of the services that the simulator can test, each paired with its client workload."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from quorate.consensus.api.replica import NodeId
from quorate.services.api import Service
from quorate.simulation.harness.api import CampaignService, Workload
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.runtime.plan import Plan
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.tracing.labels import describe_http2, describe_zookeeper
from quorate.simulation.workloads.etcd.observed_store import ObservedStore as ObservedEtcdStore
from quorate.simulation.workloads.etcd.observed_store import make_observed_etcd
from quorate.simulation.workloads.etcd.workload import SimulatedEtcdWorkload
from quorate.simulation.workloads.objects.workload import ObjectsUnderTest
from quorate.simulation.workloads.recipes.workload import RecipesUnderTest
from quorate.simulation.workloads.zookeeper.observed_store import ObservedStore, make_observed_zookeeper
from quorate.simulation.workloads.zookeeper.workload import SimulatedZooKeeperWorkload


class ZooKeeperUnderTest:
    """Connects the ZooKeeper frontend and store to the simulator, with a workload on Quorate's asyncio client."""

    name = "zookeeper"
    clients_can_restart = False
    supports_write_burst = True
    required_coverage: tuple[str, ...] = (
        *("sessions opened", "sessions expired", "sessions moved", "sessions abandoned", "watches fired"),
        *("locks acquired", "fenced uses rejected", "ephemerals deleted with their session", "containers reaped"),
        *("ephemeral paths reused", "unknown outcomes", "large multis", "large sessions ended"),
    )

    def service(self, node: NodeId, checker: StateHashChecker) -> Service:
        return make_observed_zookeeper(checker, node)

    def workload(self, simulation: Simulation, servers: list[str], plan: Plan) -> Workload:
        return SimulatedZooKeeperWorkload(simulation, servers, plan)

    def check_state(self, store: object) -> None:
        assert isinstance(store, ObservedStore)
        store.check_state()

    def state_version(self, store: object) -> int:
        assert isinstance(store, ObservedStore)
        return store.zxid

    def describe(self, data: bytes, from_client: bool) -> str:
        return describe_zookeeper(data, from_client)


class EtcdUnderTest:
    """Connects the etcd frontend and store to the simulator, with a workload that uses Quorate's asyncio client."""

    name = "etcd"
    clients_can_restart = False
    supports_write_burst = True
    required_coverage: tuple[str, ...] = (
        *("Range", "Put", "DeleteRange", "Txn", "Compaction", "txns succeeded", "txns failed", "historical reads"),
        *("Range rejected: COMPACTED", "Range rejected: FUTURE_REVISION", "Put rejected: KEY_NOT_FOUND"),
        *("Put rejected: LEASE_NOT_FOUND", "unknown outcomes", "client switched member"),
        *("watches created", "watches resumed", "watches cancelled", "watches compacted", "watch events"),
        *(
            "progress notifications",
            "LeaseGrant",
            "LeaseTimeToLive",
            "LeaseLeases",
            "leases kept alive",
            "leases revoked",
        ),
        *("leases abandoned", "leased keys deleted", "keep-alives for ended leases", "locks acquired"),
        *("fenced writes accepted", "fenced writes rejected", "fenced uses rejected"),
        *("values compared by order", "empty values compared", "missing keys compared", "invalid requests rejected"),
        *("bulk key deletions", "locks acquired through the Lock RPC", "snapshots read", "hashes compared"),
    )

    def service(self, node: NodeId, checker: StateHashChecker) -> Service:
        return make_observed_etcd(checker, node)

    def workload(self, simulation: Simulation, servers: list[str], plan: Plan) -> Workload:
        return SimulatedEtcdWorkload(simulation, servers, plan)

    def check_state(self, store: object) -> None:
        assert isinstance(store, ObservedEtcdStore)
        store.check_state()

    def state_version(self, store: object) -> int:
        assert isinstance(store, ObservedEtcdStore)
        return store.applied_count

    def describe(self, data: bytes, from_client: bool) -> str:
        return describe_http2(data)


SERVICES: Mapping[str, CampaignService] = MappingProxyType(
    {
        "zookeeper": ZooKeeperUnderTest(),
        "etcd": EtcdUnderTest(),
        "recipes": RecipesUnderTest(EtcdUnderTest()),
        "objects": ObjectsUnderTest(),
    }
)
