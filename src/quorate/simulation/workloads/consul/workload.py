"""Runs the Consul workload's clients, and checks that the healed cluster's agents, sessions and checks settle."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Final

from quorate.checking.models import KV
from quorate.simulation.harness.workload import ClientWorld, Scenario, SimulatedService, Workload
from quorate.simulation.workloads.consul.checker import ConsulHistory
from quorate.simulation.workloads.consul.client import WorkloadClient, describe_http
from quorate.simulation.workloads.consul.observed_store import make_observed_consul
from quorate.simulation.workloads.consul.values import (
    REGISTER_PREFIX,
    REGISTERS,
    check_and_set,
    read_keys,
    use_register,
)
from quorate.simulation.workloads.consul.watches import watch_keys

Activity = Callable[[WorkloadClient], Awaitable[None]]

BASE_WEIGHTS: Final[Mapping[Activity, float]] = MappingProxyType(
    {
        use_register: 8.0,
        check_and_set: 2.0,
        watch_keys: 0.5,
    }
)
"""The relative frequency of each activity, for all clients."""
ROLE_WEIGHTS: Final[Sequence[Mapping[Activity, float]]] = (MappingProxyType({watch_keys: 20.0}),)
"""Additional weights for each role."""
SWITCH_PROBABILITY: Final = 0.1
"""The probability that a client moves to a random server before an activity."""


class ConsulClients:
    """A set of simulated Consul clients that run random activities and record a history for the checkers."""

    def __init__(self, workload: Workload) -> None:
        self.history = ConsulHistory()
        self._workload = workload

    def scenario(self) -> Scenario:
        return Scenario(self.run_client, self.inspect, KV, find_violations=self.history.violations)

    async def run_client(self, world: ClientWorld) -> None:
        """Run one client until the workload stops."""
        client = WorkloadClient(self._workload, self.history, world)
        weights = client.activity_weights(BASE_WEIGHTS, ROLE_WEIGHTS)
        while client.should_continue():
            if client.random.random() < SWITCH_PROBABILITY:
                client.switch_server()
            await client.choose(weights)(client)
            await client.throttle()
        await client.close()

    async def inspect(self, world: ClientWorld) -> None:
        """Wait for the cluster to settle after all clients have ended, and read the registers a last time."""
        client = WorkloadClient(self._workload, self.history, world)
        while not (await read_keys(client, f"kv/{REGISTER_PREFIX}?recurse", REGISTERS)).is_answer:
            pass
        await client.close()


CONSUL: Final = SimulatedService(
    "consul",
    make_observed_consul,
    describe_http,
    lambda workload: ConsulClients(workload).scenario(),
    clients_can_restart=False,
    required_coverage=(
        *("get", "put", "delete", "cas", "cas conflicts", "unknown outcomes"),
        *("default reads", "consistent reads", "stale reads"),
        *("queries woken by key writes", "queries woken by key deletions"),
        *("queries woken by prefix writes", "queries woken by prefix deletions"),
    ),
)
