"""Objects as a campaign of the simulator (`quorate.simulation.harness.api.CampaignService`)."""

from __future__ import annotations

from dataclasses import replace
from functools import cache, partial
from typing import Final

from quorate.consensus.api.replica import NodeId
from quorate.objects.model.loader import Code
from quorate.services.api import Service
from quorate.services.objects.service import make_service
from quorate.simulation.harness.framed_wire import describe
from quorate.simulation.harness.scenario import Scenario, ScenarioUnderTest, ScenarioWorkload
from quorate.simulation.invariants.state_hash import StoreAgreement
from quorate.simulation.runtime.plan import Plan
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.workloads.objects.client import finish, live
from quorate.simulation.workloads.objects.fixtures import SERVED
from quorate.simulation.workloads.objects.frontend import SimulatedFront
from quorate.simulation.workloads.objects.observed_store import ObservedStore
from quorate.simulation.workloads.objects.worker_process import Pace, simulated_worker

PACE: Final = Pace(longest_s=0.002, restarts=0.002)


@cache
def _code() -> Code:
    return Code(SERVED)


class ObjectsUnderTest:
    """The objects' door, lines and store, with the production worker in simulated processes."""

    name = "objects"
    clients_return = True
    clients_hurry = False
    required_coverage: tuple[str, ...] = (
        *("calls answered", "transactions answered", "refusals", "requests repeated", "unknown outcomes"),
        *("strong reads", "bounded reads", "session reads", "eventual reads", "problem too_old", "problem conflict"),
        *("lives answered", "journal writes", "journal revisions", "journal timers fired"),
    )

    def service(self, node: NodeId, agreement: StoreAgreement) -> Service:
        service = make_service(lambda: simulated_worker(_code(), PACE), SimulatedFront)
        return replace(service, create_store=lambda: ObservedStore(agreement, node))

    def workload(self, simulation: Simulation, servers: list[str], plan: Plan) -> ScenarioWorkload:
        scenario = Scenario(partial(live, plan.clients / plan.operations_per_s), finish)
        return ScenarioUnderTest(scenario, self).workload(simulation, servers, plan)

    def look(self, store: object) -> None:
        assert isinstance(store, ObservedStore)
        store.look()

    def position(self, store: object) -> int:
        assert isinstance(store, ObservedStore)
        return store.commands

    def describe(self, data: bytes, from_client: bool) -> str:
        return describe(data, from_client)
