"""A secret from `consul.acl_management_token_file` is valid exactly as long as a member has it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from quorate.services.consul.config import ConsulConfig
from quorate.services.consul.store import acl, acl_rows, configured_tokens
from quorate.services.consul.store.state import encode
from quorate.services.consul.store.store import ConsulStore
from quorate.simulation.harness.cluster import node_host
from tests.support.consul.acl_helpers import ENFORCED, ROOT, TOKENS
from tests.support.consul.acl_helpers import ROOT_SECRET as OLD
from tests.support.consul_cluster import ConsulCluster

pytestmark = pytest.mark.integration

NEW = "99999999-2222-3333-4444-555555555555"
NEW_FILE = dict.fromkeys(TOKENS, NEW)
WITH_FILE = ConsulConfig(acl_enabled=True, acl_management_token_file=Path("token"))
EVERYWHERE, NOWHERE = [200] * 3, [403] * 3


@pytest.fixture
def cluster() -> ConsulCluster:
    cluster = ConsulCluster(settings=WITH_FILE, tokens=TOKENS)
    cluster.sleep(3)
    return cluster


def statuses(cluster: ConsulCluster, secret: str) -> list[int]:
    nodes = filter(cluster.nodes.is_up, range(cluster.node_count))
    return [cluster.get(f"/v1/acl/tokens?token={secret}", node=node).status for node in nodes]


def restart(cluster: ConsulCluster, *nodes: int) -> None:
    for node in nodes:
        cluster.nodes.kill(node)
        cluster.nodes.start(node)
        cluster.sleep(4)


def change_files(cluster: ConsulCluster, files: dict[str, str], *nodes: int) -> None:
    cluster.node_tokens |= dict.fromkeys(nodes, files)
    cluster.sleep(2)


def own_token(cluster: ConsulCluster, secret: str = OLD) -> Any:
    return cluster.get(f"/v1/acl/token/self?token={secret}").json


def test_old_secret_works_until_the_last_member_has_replaced_it(cluster: ConsulCluster) -> None:
    path = f"/v1/acl/token/{own_token(cluster)['AccessorID']}"
    clone = cluster.put(f"{path}/clone", {}, headers=ROOT).json["SecretID"]
    cluster.put(path, {"Description": "edited", "Policies": [{"Name": "global-management"}]}, headers=ROOT)
    change_files(cluster, NEW_FILE, 0, 1)
    restart(cluster, 0, 2)
    assert statuses(cluster, OLD) == statuses(cluster, NEW) == EVERYWHERE
    assert own_token(cluster)["Description"] == "edited"
    parked = cluster.start_get(f"/v1/kv/a?index={cluster.store(1).index}", node=1, headers=ROOT)
    change_files(cluster, NEW_FILE, 2)
    assert parked.result().status == 403
    assert acl_rows.token_by_secret(cluster.store(0), OLD) is None
    restart(cluster, 0, 1, 2)
    assert [statuses(cluster, secret) for secret in (OLD, NEW, clone)] == [NOWHERE, EVERYWHERE, EVERYWHERE]


def test_removing_the_setting_spares_tokens_from_the_api() -> None:
    cluster = ConsulCluster(settings=ENFORCED)
    bootstrapped = cluster.put("/v1/acl/bootstrap").json["SecretID"]
    body = {"Description": "Initial Management Token", "Policies": [{"Name": "global-management"}]}
    created = cluster.put(f"/v1/acl/token?token={bootstrapped}", body).json["SecretID"]
    change_files(cluster, TOKENS, 1)
    assert statuses(cluster, OLD) == EVERYWHERE
    change_files(cluster, {}, 1)
    assert [statuses(cluster, secret) for secret in (OLD, bootstrapped, created)] == [NOWHERE, EVERYWHERE, EVERYWHERE]
    assert acl_rows.token_by_secret(cluster.store(0), OLD) is None


def test_member_that_is_down_keeps_its_secret_until_it_is_removed(cluster: ConsulCluster) -> None:
    cluster.nodes.kill(2)
    change_files(cluster, NEW_FILE, 0, 1)
    cluster.sleep(3)
    assert statuses(cluster, OLD) == [200, 200]
    members = cluster.frontend(0).backend.config.cluster
    assert members is not None
    cluster.run(0, members.remove(2))
    cluster.sleep(3)
    assert (statuses(cluster, OLD), statuses(cluster, NEW)) == ([403, 403], [200, 200])


def test_deleted_token_stays_deleted_although_a_file_has_it(cluster: ConsulCluster) -> None:
    change_files(cluster, NEW_FILE, 0, 1)
    assert cluster.delete(f"/v1/acl/token/{own_token(cluster)['AccessorID']}?token={NEW}").status == 200
    restart(cluster, 2)
    change_files(cluster, TOKENS, 1)
    assert statuses(cluster, OLD) == NOWHERE


def test_unusable_files_suspend_the_token(cluster: ConsulCluster) -> None:
    token = own_token(cluster)
    change_files(cluster, {}, 0, 1)
    assert statuses(cluster, OLD) == EVERYWHERE
    parked = cluster.start_get(f"/v1/kv/a?index={cluster.store(1).index}", node=1, headers=ROOT)
    change_files(cluster, {}, 2)
    assert statuses(cluster, OLD) == NOWHERE and parked.result().status == 403
    change_files(cluster, TOKENS, 2)
    assert own_token(cluster) == token


def test_node_without_a_quorum_obeys_its_own_file(cluster: ConsulCluster) -> None:
    change_files(cluster, NEW_FILE, 1, 2)
    for other in (1, 2):
        cluster.simulation.network.cut(node_host(0), node_host(other))
    assert cluster.get("/v1/acl/tokens?stale", headers=ROOT).status == 200
    change_files(cluster, NEW_FILE, 0)
    assert cluster.get("/v1/acl/tokens?stale", headers=ROOT).status == 403


def test_consul_snapshot_does_not_bring_back_a_replaced_secret(cluster: ConsulCluster) -> None:
    snapshot = cluster.get("/v1/snapshot", headers=ROOT).body
    change_files(cluster, NEW_FILE, 0, 1, 2)
    assert cluster.put(f"/v1/snapshot?token={NEW}", snapshot).status == 200
    assert statuses(cluster, OLD) == NOWHERE
    cluster.sleep(2)
    assert statuses(cluster, NEW) == EVERYWHERE


@pytest.mark.parametrize("is_restored", [False, True])
def test_tokens_that_format_26_created_from_files_are_recognized(is_restored: bool) -> None:
    def token(secret: str, description: str = "Initial Management Token") -> acl_rows.Token:
        return acl_rows.Token(f"id-{secret}", secret, description, (acl_rows.MANAGEMENT_POLICY_ID,))

    store = ConsulStore()
    old_commands = [
        acl.Bootstrap(token("bootstrapped", "Bootstrap Token (Global Management)")),
        *(acl.Bootstrap(token(secret), is_configured=True) for secret in ("replaced", "current")),
        acl.PutToken(token("created", "")),
    ]
    store.apply([*map(encode, old_commands)], 0)
    assert store.get(acl_rows.ORIGINS_KNOWN) is None
    store.cluster_format = 27
    if is_restored:
        store.prepare_restore(0)
        assert configured_tokens.get_digests(store) == {*map(acl_rows.digest_of, ("replaced", "current"))}
    delete = configured_tokens.DeleteConfiguredTokens((0, 1))
    new_commands = [
        configured_tokens.ReportConfiguredToken(0, None),
        delete,  # Node 1 has yet to report.
        configured_tokens.ReportConfiguredToken(1, acl_rows.Token("unused", "current")),
        delete,
        acl.PutToken(token("later")),
        delete,
    ]
    store.apply([*map(encode, new_commands)], 0)
    remaining = [key.removeprefix(b"atid-") for key, _, _ in store.scan(acl_rows.TOKENS)]
    assert remaining == [b"bootstrapped", b"created", b"current", b"later"]
