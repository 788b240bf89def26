"""Runs the releases workload in simulator campaigns."""

from __future__ import annotations

from functools import partial
from typing import Final

from quorate.node.config.config import StorageConfig
from quorate.simulation.harness.workload import ClientWorld, Scenario, SimulatedService, Workload
from quorate.simulation.runtime.plan import Injection
from quorate.simulation.tracing.labels import describe_http
from quorate.simulation.workloads.objects.workload import make_observed_objects
from quorate.simulation.workloads.releases.client import CLIENT_COVERAGE, ShopClients
from quorate.simulation.workloads.releases.deployments import DEPLOYMENT_COVERAGE, Deployments
from quorate.simulation.workloads.releases.guarantees import Guarantees
from quorate.simulation.workloads.releases.shop import load_shop


def _create_scenario(workload: Workload) -> Scenario:
    world, plan = workload.world, workload.plan
    assert world is not None
    guarantees = Guarantees(world)
    clients = ShopClients(guarantees, plan.clients / plan.operations_per_s)
    world.schedule([Injection("rollout", 0.0, plan.duration_s)], {"rollout": Deployments(world, guarantees)})

    async def finish(client: ClientWorld) -> None:
        world.simulation.after(0.0, world.shards.synchronize_clocks)  # The last deployment has rebooted machines.
        await clients.check_orders(client)

    return Scenario(clients.run, finish)


RELEASES: Final = SimulatedService(
    "objects",
    partial(make_observed_objects, load_code=load_shop),
    describe_http,
    _create_scenario,
    required_coverage=(
        *DEPLOYMENT_COVERAGE,
        *CLIENT_COVERAGE,
        "stale new members",
        "canaries removed",
        "looser rules confirmed",
    ),
    # Each segment repeats all schemas, which would not fit into the simulator's usual size.
    storage=StorageConfig(segment_bytes=1 << 18, snapshot_threshold_bytes=1 << 16),
)
