"""Sends random and malformed requests to Quorate and to a real Consul, and compares the responses."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest

from tests.support.consul.differential import Comparison, Side
from tests.support.consul.random_requests import (
    MALFORMED,
    MANAGEMENT_SECRET,
    TOKENS,
    Request,
    RequestGenerator,
    get,
    put,
)
from tests.support.consul.servers import quorate_server, reference_server
from tests.support.marks import soak

KV_STATE = ("kv/?recurse", "session/list")
CATALOG_STATE = ("catalog/nodes", "health/state/any", "health/service/web", "health/service/db")
LOCAL_STATE = ("agent/services", "agent/checks")
ACL_STATE = ("acl/policies", "acl/roles", "acl/tokens")

Makers = Sequence[Callable[[], Request]]

pytestmark = pytest.mark.processes


@pytest.fixture
def default_policy() -> str | None:
    """ACLs are disabled, unless a test has a parameter with this name."""
    return None


@pytest.fixture
def comparison(tmp_path: Path, default_policy: str | None) -> Iterator[Comparison]:
    acl = {"default_policy": default_policy, "token": MANAGEMENT_SECRET} if default_policy else None
    with (
        reference_server(tmp_path / "consul", acl=acl) as reference,
        quorate_server(tmp_path / "quorate", acl=acl) as quorate,
    ):
        yield Comparison(Side(reference, is_reference=True), Side(quorate, is_reference=False))


def requests_of(make: RequestGenerator, area: str) -> tuple[Makers, Makers, Sequence[str]]:
    """Return the functions that make an area's writes and reads, and the paths that show its whole state."""
    kv_writes = [make.kv_write, make.kv_write, make.transaction, make.session_write]
    kv_reads = [make.kv_read, make.kv_read, make.session_read]
    return {
        "kv": (kv_writes, kv_reads, KV_STATE),
        "catalog": ([make.catalog_write], [make.catalog_read], CATALOG_STATE),
        "txn": ([make.catalog_transaction], [make.catalog_read], CATALOG_STATE),
        "agent": ([make.agent_write], [make.local_read, make.health_read], LOCAL_STATE + CATALOG_STATE),
        # Consul's catalog keeps a deregistered service if the token that registered it has lost its permissions.
        "local": ([make.agent_write], [make.local_read], LOCAL_STATE),
        "all": ([*kv_writes, make.catalog_write], [*kv_reads, make.catalog_read], KV_STATE + CATALOG_STATE),
    }[area]


@pytest.mark.parametrize(
    ("area", "seed", "steps"),
    [
        ("all", 0, 200),
        ("txn", 0, 100),
        *soak(*((area, seed, 400) for area in ("kv", "catalog", "txn", "agent", "all") for seed in (1, 2))),
    ],
)
def test_random_requests_get_the_same_responses(comparison: Comparison, area: str, seed: int, steps: int) -> None:
    make = RequestGenerator(seed)
    writes, reads, state = requests_of(make, area)
    for _ in range(steps):
        comparison.write(make.random.choice(writes)(), make.random.choice(reads)(), state)
        comparison.send(make.random.choice(reads)())
        comparison.check()
        make.sessions = len(comparison.sides[0].sessions)


@pytest.mark.parametrize("default_policy", ["deny"])
@pytest.mark.parametrize("steps", [150, *soak(400)])
def test_acl_endpoints_give_the_same_responses(comparison: Comparison, steps: int) -> None:
    make = RequestGenerator(1)
    for path in ACL_STATE:
        comparison.send(get(path))
    for _ in range(steps):
        write = make.acl_write()
        comparison.write(make.random.choice([write, make.restricted(write)]), make.acl_read(), ACL_STATE)
        for read in (make.acl_read(), make.kv_read()):
            comparison.send(make.restricted(read))
        comparison.check()


@pytest.mark.parametrize("default_policy", ["deny", "allow"])
@pytest.mark.parametrize("area", ["all", "local"])
@pytest.mark.parametrize("steps", [60, *soak(400)])
def test_restricted_tokens_get_the_same_responses(comparison: Comparison, area: str, steps: int) -> None:
    make = RequestGenerator(1)
    writes, reads, state = requests_of(make, area)
    # Consul 1.7 appears to merge a token's policies into its cached copy of one of them, which then grants too much.
    # So no policy has two tokens, and all policies change together.
    names = ("p1", "p2", "p3")
    for name in names:
        comparison.send(put("acl/policy", {"Name": name}))
    for (accessor, secret), linked in zip(TOKENS.items(), (names[:1], names[1:]), strict=True):
        policies = [{"Name": name} for name in linked]
        comparison.send(put("acl/token", {"AccessorID": accessor, "SecretID": secret, "Policies": policies}))
    for step in range(steps):
        if step % 10 == 0:
            for name in names:
                policy = put(f"acl/policy/$ID({name})", {"Name": name, "Rules": make.rules()})
                comparison.write(policy, make.kv_read(), ())
        write, blocked, read = (make.restricted(make.random.choice(kind)()) for kind in (writes, reads, reads))
        comparison.write(write, blocked, state)
        comparison.send(read)
        comparison.check()
        make.sessions = len(comparison.sides[0].sessions)


def test_malformed_requests_get_the_same_errors(comparison: Comparison) -> None:
    for request in MALFORMED:
        comparison.send(request)
    comparison.check()
