"""Simulates the credential rule while settings change, and nodes crash, join, leave and lose their disks."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from pathlib import Path

import pytest

from quorate.common.runtime.format_version import OLDEST
from quorate.common.security.required_credentials import OBJECTS_TOKEN, ZOOKEEPER_LOGIN
from quorate.net.peer.handshake import LocalIdentity
from quorate.node.membership.peer_admission import PeerAdmission
from quorate.simulation.faults import FAULTS, FaultContext
from quorate.simulation.runner.fault_generator import generate_injections
from tests.support.marks import soak
from tests.support.simulation.credential_cluster import CORE_NODES, Admission, CredentialHarness
from tests.support.simulation.credential_model import Setting

pytestmark = pytest.mark.integration

NODES = 6
FAULT_NAMES = (
    *("crash", "power-loss", "pause", "delay", "connection-reset", "wipe", "add-member", "replace-member"),
    *("partition-halves", "partition-isolation", "partition-one-way", "partition-bridge"),
)
Start = Callable[..., CredentialHarness]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Start:
    """Return a function that starts a cluster. The seed selects the credential."""
    token_file = tmp_path / "token"
    token_file.touch(0o600)
    token_file.write_text("a-token-for-simulated-callers\n")
    original = PeerAdmission.local_identity

    def start_cluster(seed: int, settings: list[Setting], *, is_upgraded: bool = True) -> CredentialHarness:
        credential = (OBJECTS_TOKEN, ZOOKEEPER_LOGIN)[seed % 2]
        harness = CredentialHarness(seed, credential, token_file, settings, is_upgraded=is_upgraded)

        def local_identity(admission: PeerAdmission) -> LocalIdentity:
            identity = original(admission)
            is_old = identity.node in harness.old_processes
            return dataclasses.replace(identity, formats=(OLDEST, OLDEST), credentials=()) if is_old else identity

        monkeypatch.setattr(PeerAdmission, "local_identity", local_identity)
        harness.world.shards.start_sharding(2)
        return harness

    return start_cluster


def seeds(*fast: int) -> list[object]:
    return [*fast, *soak(*(seed for seed in range(40) if seed not in fast))]


def schedule_faults(harness: CredentialHarness, duration_s: float) -> None:
    now_s = harness.simulation.now_s
    context = FaultContext(CORE_NODES + 1, 0, now_s, now_s + duration_s, is_sharded=True)
    harness.world.schedule(generate_injections(harness.simulation.seed, context, FAULT_NAMES), FAULTS)


def wait_until_all_admit(harness: CredentialHarness, expected: Admission) -> None:
    harness.wait_for(lambda: {*map(harness.admission, harness.members)} - {None} == {expected}, 60)


def make_mistakes(harness: CredentialHarness, duration_s: float) -> None:
    """Restart random nodes with random settings under faults, often several at once."""
    random, end_s = harness.random, harness.simulation.now_s + duration_s
    schedule_faults(harness, duration_s)
    while harness.simulation.now_s < end_s:
        node = random.choice(sorted(harness.members))
        setting = harness.files[node] if random.random() < 0.4 else random.choice([*Setting])
        harness.restart(node, setting, random.choice((0.05, 0.5, 3.0)))
        harness.advance(random.choice((0.05, 0.3, 1.0, 2.0)))
    harness.world.heal()
    harness.advance(3)


@pytest.mark.parametrize("seed", seeds(0, 1))
def test_rolling_addition_and_removal_cause_no_outage(start: Start, seed: int) -> None:
    """Every third seed adds the credential in the same restarts that switch to the newest format."""
    harness = start(seed, [Setting.ABSENT] * NODES, is_upgraded=seed % 3 != 0)
    harness.expects_no_outage = True
    harness.advance(3)
    schedule_faults(harness, 15)
    harness.roll_out(Setting.REQUIRED)
    assert harness.model.is_required
    harness.roll_out(Setting.OPTIONAL)
    wait_until_all_admit(harness, Admission(True, True))
    harness.roll_out(Setting.ABSENT)


@pytest.mark.parametrize("seed", seeds(0, 1))
def test_mistakes_do_not_open_a_protected_cluster(start: Start, seed: int) -> None:
    harness = start(seed, [Setting.REQUIRED] * NODES)
    harness.wait_for(lambda: harness.model.is_required)
    harness.setting_of_new_nodes = Setting.ABSENT
    make_mistakes(harness, 12)


@pytest.mark.parametrize("seed", seeds(3, 9))
def test_new_cluster_whose_members_disagree_is_not_half_open(start: Start, seed: int) -> None:
    """Node 0 requires the credential. The faults begin while the cluster forms."""
    harness = start(seed, [Setting.REQUIRED, *[Setting.ABSENT] * (NODES - 1)])
    harness.wait_for(lambda: all(map(harness.cluster.is_serving, range(CORE_NODES))))
    harness.advance(harness.random.choice((0, 0.3, 1)))
    for node in harness.random.sample(range(CORE_NODES), 2):
        harness.restart(node, harness.files[node], harness.random.choice((0.05, 4.0)))
    schedule_faults(harness, 8)
    harness.advance(8)
    harness.world.heal()
    harness.advance(5)
    if 0 in harness.members:
        assert not any(each.without_credential for each in map(harness.admission, range(CORE_NODES)) if each)


@pytest.mark.parametrize("seed", seeds(0))
def test_stored_acl_keeps_every_admin_listener_closed(start: Start, seed: int) -> None:
    harness = start(seed, [Setting.ABSENT] * NODES)
    harness.advance(3)
    harness.store_acl()
    harness.inject("wipe", "follower", for_s=0.5)
    schedule_faults(harness, 8)
    harness.advance(10)
    assert harness.count("wipe")
