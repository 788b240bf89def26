"""Runs the objects service in simulator campaigns, with observed stores, simulated workers and required coverage."""

from __future__ import annotations

from dataclasses import replace
from functools import cache, partial
from typing import Final

from quorate.consensus.api.replica import NodeId
from quorate.objects.model.loader import UserCode
from quorate.services.api import Service
from quorate.services.objects.service import make_service
from quorate.simulation.harness.framed_wire import describe
from quorate.simulation.harness.scenario import Scenario, ScenarioUnderTest, ScenarioWorkload
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.runtime.plan import Plan
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.workloads.objects.client import check_final_state, run_client
from quorate.simulation.workloads.objects.fixtures import DEFINITIONS
from quorate.simulation.workloads.objects.frontend import FramedServer
from quorate.simulation.workloads.objects.observed_store import ObservedStore
from quorate.simulation.workloads.objects.worker_process import ProcessBehavior, simulated_worker

PROCESS_BEHAVIOR: Final = ProcessBehavior(max_step_s=0.002, restart_probability=0.002)


@cache
def _load_code() -> UserCode:
    return UserCode(DEFINITIONS)


class ObjectsUnderTest:
    """Runs the objects frontend and store in the simulator, with the production worker in simulated processes."""

    name = "objects"
    clients_can_restart = True
    supports_write_burst = False
    required_coverage: tuple[str, ...] = (
        *("calls completed", "transactions completed", "application errors", "requests retried", "unknown outcomes"),
        *("strong reads", "bounded reads", "session reads", "eventual reads", "problem too_old", "problem conflict"),
        *("deletion requests completed", "journal writes", "journal revisions", "journal timers fired"),
    )

    def service(self, node: NodeId, checker: StateHashChecker) -> Service:
        service = make_service(lambda: simulated_worker(_load_code(), PROCESS_BEHAVIOR), FramedServer)
        return replace(service, create_store=lambda: ObservedStore(checker, node))

    def workload(self, simulation: Simulation, servers: list[str], plan: Plan) -> ScenarioWorkload:
        scenario = Scenario(partial(run_client, plan.clients / plan.operations_per_s), check_final_state)
        return ScenarioUnderTest(scenario, self).workload(simulation, servers, plan)

    def check_state(self, store: object) -> None:
        assert isinstance(store, ObservedStore)
        store.check_state()

    def state_version(self, store: object) -> int:
        assert isinstance(store, ObservedStore)
        return store.applied_count

    def describe(self, data: bytes, from_client: bool) -> str:
        return describe(data, from_client)
