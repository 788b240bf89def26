"""The catalog of all mutants, indexed by name."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from tests.mutation.consensus_mutants import (
    leader_transfer,
    linearizable_reads,
    paxos,
    raft_elections,
    raft_log,
    two_phase_commit,
    zab,
)
from tests.mutation.edge_case_mutants import (
    late_messages,
    lock_handover,
    paging,
    partial_batches,
    permissions,
    transactions,
)
from tests.mutation.mutant import Mutant
from tests.mutation.node_mutants import (
    credentials,
    groups,
    health,
    leaders,
    liveness,
    membership,
    rejoin,
    replication,
    storage,
    usage,
)
from tests.mutation.service_mutants import (
    activities,
    consul,
    etcd_auth,
    etcd_frontend,
    etcd_maintenance,
    etcd_store,
    eventual,
    http_clients,
    jobs,
    objects,
    recipes,
    releases,
    routing,
    sharding,
    twophase,
    zookeeper_acls,
    zookeeper_frontend,
    zookeeper_store,
)

ALL: Final[tuple[Mutant, ...]] = (
    *raft_elections.MUTANTS,
    *raft_log.MUTANTS,
    *linearizable_reads.MUTANTS,
    *storage.MUTANTS,
    *usage.MUTANTS,
    *health.MUTANTS,
    *replication.MUTANTS,
    *membership.MUTANTS,
    *leader_transfer.MUTANTS,
    *rejoin.MUTANTS,
    *liveness.MUTANTS,
    *groups.MUTANTS,
    *leaders.MUTANTS,
    *credentials.MUTANTS,
    *zookeeper_store.MUTANTS,
    *zookeeper_frontend.MUTANTS,
    *zookeeper_acls.MUTANTS,
    *etcd_store.MUTANTS,
    *etcd_frontend.MUTANTS,
    *etcd_auth.MUTANTS,
    *etcd_maintenance.MUTANTS,
    *paxos.MUTANTS,
    *zab.MUTANTS,
    *two_phase_commit.MUTANTS,
    *recipes.MUTANTS,
    *jobs.MUTANTS,
    *twophase.MUTANTS,
    *objects.MUTANTS,
    *activities.MUTANTS,
    *releases.MUTANTS,
    *sharding.MUTANTS,
    *eventual.MUTANTS,
    *routing.MUTANTS,
    *consul.MUTANTS,
    *transactions.MUTANTS,
    *permissions.MUTANTS,
    *late_messages.MUTANTS,
    *lock_handover.MUTANTS,
    *partial_batches.MUTANTS,
    *paging.MUTANTS,
    *http_clients.MUTANTS,
)

MUTANTS: Final[Mapping[str, Mutant]] = MappingProxyType({mutant.name: mutant for mutant in ALL})
