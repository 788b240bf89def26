"""Registry of the services that the simulator can test, each paired with its client workload."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from types import MappingProxyType

from quorate.node.config.config import StorageConfig
from quorate.simulation.harness.workload import SimulatedService
from quorate.simulation.tracing.labels import describe_http2, describe_zookeeper
from quorate.simulation.workloads.consul.workload import CONSUL
from quorate.simulation.workloads.etcd.observed_store import make_observed_etcd
from quorate.simulation.workloads.etcd.workload import EtcdClients
from quorate.simulation.workloads.eventual.workload import EVENTUAL
from quorate.simulation.workloads.jobs import workload as jobs
from quorate.simulation.workloads.objects.workload import OBJECTS
from quorate.simulation.workloads.recipes import small_quota
from quorate.simulation.workloads.recipes import workload as recipes
from quorate.simulation.workloads.releases.workload import RELEASES
from quorate.simulation.workloads.small_disks import SMALL_DISKS
from quorate.simulation.workloads.twophase import workload as twophase
from quorate.simulation.workloads.zookeeper.observed_store import make_observed_zookeeper
from quorate.simulation.workloads.zookeeper.workload import ZooKeeperClients

_ZOOKEEPER = SimulatedService(
    "zookeeper",
    lambda node, checker: make_observed_zookeeper(checker, node),
    describe_zookeeper,
    lambda workload: ZooKeeperClients(workload).scenario(),
    clients_can_restart=False,
    supports_write_burst=True,
    required_coverage=(
        "sessions opened",
        "sessions expired",
        "sessions moved",
        "sessions abandoned",
        "watches fired",
        "locks acquired",
        "fenced uses rejected",
        "ephemerals deleted with their session",
        "containers reaped",
        "ephemeral paths reused",
        "unknown outcomes",
        "large multis",
        "large sessions ended",
        "reads denied by ACL",
        "writes denied by ACL",
        "bulk multis denied by ACL",
        "auth ACLs expanded",
        "set ACL",
        "sessions authenticated again",
        "credentials added behind requests",
        "persistent watch events",
        "persistent watches restored",
        "TTL nodes renewed",
        "TTL nodes expired",
        "writes denied by quota",
        "read-only sessions",
    ),
)
_ETCD = SimulatedService(
    "etcd",
    lambda node, checker: make_observed_etcd(checker, node),
    lambda data, from_client: describe_http2(data),
    lambda workload: EtcdClients(workload).scenario(),
    clients_can_restart=False,
    supports_write_burst=True,
    required_coverage=(
        "Range",
        "Put",
        "DeleteRange",
        "Txn",
        "Compaction",
        "txns succeeded",
        "txns failed",
        "historical reads",
        "Range rejected: COMPACTED",
        "Range rejected: FUTURE_REVISION",
        "Put rejected: KEY_NOT_FOUND",
        "Put rejected: LEASE_NOT_FOUND",
        "RangeStream",
        "unknown outcomes",
        "client switched member",
        "watches created",
        "watches resumed",
        "watches cancelled",
        "watches compacted",
        "watch events",
        "progress notifications",
        "LeaseGrant",
        "LeaseTimeToLive",
        "LeaseLeases",
        "leases kept alive",
        "leases revoked",
        "leases abandoned",
        "leased keys deleted",
        "keep-alives for ended leases",
        "locks acquired",
        "fenced writes accepted",
        "fenced writes rejected",
        "fenced uses rejected",
        "values compared by order",
        "empty values compared",
        "missing keys compared",
        "invalid requests rejected",
        "bulk key deletions",
        "locks acquired through the Lock RPC",
        "snapshots read",
        "hashes compared",
    ),
)
_RECIPES = SimulatedService(
    _ETCD.name, _ETCD.create, _ETCD.describe, recipes.create_scenario, required_coverage=recipes.REQUIRED_COVERAGE
)
_SMALL_QUOTA = replace(
    _RECIPES,
    create=lambda node, checker: make_observed_etcd(checker, node, small_quota.MAX_SIZE_BYTES),
    create_scenario=lambda workload: small_quota.SmallQuotaClients(workload).scenario(),
    required_coverage=small_quota.REQUIRED_COVERAGE,
    storage=StorageConfig(segment_bytes=1 << 18),
    quota_bytes=small_quota.QUOTA_BYTES,
)
_JOBS = replace(
    _RECIPES,
    create_scenario=lambda workload: jobs.JobClients(workload).scenario(),
    required_coverage=jobs.REQUIRED_COVERAGE,
)
_TWOPHASE = replace(
    _RECIPES,
    create_scenario=lambda workload: twophase.TwoPhaseClients(workload).scenario(),
    required_coverage=twophase.REQUIRED_COVERAGE,
)

SERVICES: Mapping[str, SimulatedService] = MappingProxyType(
    {
        "zookeeper": _ZOOKEEPER,
        "etcd": _ETCD,
        "recipes": _RECIPES,
        "jobs": _JOBS,
        "objects": OBJECTS,
        "eventual": EVENTUAL,
        "releases": RELEASES,
        "small-disks": SMALL_DISKS,
        "small-quota": _SMALL_QUOTA,
        "twophase": _TWOPHASE,
        "consul": CONSUL,
    }
)
"""Has an entry for every service that a node can host, and one for each additional workload."""
