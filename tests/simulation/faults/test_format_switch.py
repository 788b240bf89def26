"""Runs the simulator on a cluster that forms with the oldest format, and switches while the faults are active."""

from __future__ import annotations

import dataclasses

import pytest
from msgspec.structs import replace

from quorate.common.runtime.format_version import NEWEST, OLDEST
from quorate.net.peer.handshake import LocalIdentity
from quorate.node.membership.peer_admission import PeerAdmission
from quorate.simulation.runner.run import PlanOptions, generate_plan, run
from quorate.simulation.runtime.plan import Injection
from tests.support.marks import soak

pytestmark = pytest.mark.integration

SERVICES = ("zookeeper", "etcd", "consul", "objects")


@pytest.mark.parametrize(
    ("service", "seed"), [("consul", 0), *soak(*((service, seed) for service in SERVICES for seed in range(1, 4)))]
)
def test_run_passes_while_the_format_switches(monkeypatch: pytest.MonkeyPatch, service: str, seed: int) -> None:
    first_processes: dict[int, PeerAdmission] = {}
    formats: set[tuple[int, int]] = set()
    original = PeerAdmission.local_identity

    def local_identity(admission: PeerAdmission) -> LocalIdentity:
        """Make a founding member announce only the oldest format until its first restart."""
        identity = original(admission)
        formats.add((identity.node, identity.format))
        is_old = identity.node < 3 and first_processes.setdefault(identity.node, admission) is admission
        return dataclasses.replace(identity, formats=(OLDEST, OLDEST)) if is_old else identity

    monkeypatch.setattr(PeerAdmission, "local_identity", local_identity)
    plan = generate_plan(seed, PlanOptions(service=service, clients=3, operations_per_s=15, duration_s=15))
    restarts = [Injection("crash", 3.0 + 2 * node, 0.5, str(node)) for node in range(3)]
    injections = sorted([*plan.injections, *restarts], key=lambda injection: injection.at_s)
    assert run(replace(plan, injections=tuple(injections))).violation is None
    assert formats >= {(node, version) for node in range(3) for version in (OLDEST, NEWEST)}
