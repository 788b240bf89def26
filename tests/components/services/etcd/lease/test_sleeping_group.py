"""Tests lease requests on a group that has no leases, and has therefore fallen asleep."""

from __future__ import annotations

from random import Random

import pytest

from quorate.client.etcd.client import EtcdClient
from quorate.net.wire.etcd.etcd_pb2 import LeaseTimeToLiveRequest
from quorate.node.replication import quiescence
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.etcd.lease.time_to_live import RETRY_INTERVAL_MS
from quorate.services.etcd.service import create_service
from quorate.simulation.harness.cluster import ClusterSettings, SimulatedCluster, client_host
from quorate.simulation.runtime.scheduler import Simulation


@pytest.mark.integration
@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
def test_time_to_live_of_a_missing_lease_is_answered_promptly(monkeypatch: pytest.MonkeyPatch, protocol: str) -> None:
    """The leader responds only after recent contact with a quorum, which a sleeping leader does not have."""
    monkeypatch.setattr(quiescence, "SLEEPING_GROUPS_PER_TICK", 0)  # With many groups, a tick can be seconds away.
    simulation = Simulation(0)
    cluster = SimulatedCluster(simulation, ClusterSettings(3, [create_service(EtcdConfig())], protocol))
    for node in cluster.initial_members:
        cluster.start(node)
    machine = simulation.boot(client_host(0), "client-0")

    async def time_to_live(address: str) -> int:
        async with EtcdClient([address], Random(0)) as client:
            return (await client.lease_time_to_live(LeaseTimeToLiveRequest(ID=1))).TTL

    for address in cluster.client_addresses():
        simulation.run_until(simulation.now_s + 8)
        assert all(group.is_asleep for node in cluster.nodes.values() for group in node.groups())
        start_s = simulation.now_s
        assert simulation.run(machine, time_to_live(address)) == -1
        assert simulation.now_s - start_s < RETRY_INTERVAL_MS / 1000
