"""Runs HashiCorp Vault in high-availability mode, with its data in a Quorate cluster, protected by digest ACLs."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from kazoo.exceptions import NoAuthError
from kazoo.security import OPEN_ACL_UNSAFE, make_digest_acl_credential

from tests.support.e2e.cluster import Cluster
from tests.support.e2e.vault import Vault, find_active, unsealed_vaults
from tests.support.fixtures.process_cluster import MakeCluster

USER, PASSWORD = "vault", "vault-password"
KEYRING = "/vault/core/_keyring"

pytestmark = pytest.mark.processes


@pytest.fixture
def cluster(make_cluster: MakeCluster) -> Cluster:
    """A cluster with the default settings, which raise Vault's session timeout of one second as ZooKeeper's do."""
    return make_cluster().start()


@pytest.fixture
def vaults(cluster: Cluster, tmp_path: Path) -> Iterator[list[Vault]]:
    storage = {
        "address": ",".join(node.address for node in cluster.nodes),
        "path": "vault/",
        "auth_info": f"digest:{USER}:{PASSWORD}",
        "znode_owner": f"digest:{make_digest_acl_credential(USER, PASSWORD)}",
    }
    with unsealed_vaults(tmp_path, [{"storage": {"zookeeper": storage}}] * 3) as vaults:
        yield vaults


def assert_keyring_is_protected(cluster: Cluster) -> None:
    nodes = [node for node in cluster.nodes if node.is_running()]
    owner = cluster.client(nodes)
    owner.add_auth("digest", f"{USER}:{PASSWORD}")
    owner.sync(KEYRING)
    keyring = owner.get(KEYRING)
    assert keyring[0]
    for node in nodes:
        anonymous, impostor = cluster.client([node]), cluster.client([node])
        impostor.add_auth("digest", f"{USER}:wrong-password")
        for client in (anonymous, impostor):
            with pytest.raises(NoAuthError):
                client.get(KEYRING)
            with pytest.raises(NoAuthError):
                client.set(KEYRING, b"overwritten")
            with pytest.raises(NoAuthError):
                client.delete(KEYRING)
            with pytest.raises(NoAuthError):
                client.set_acls(KEYRING, OPEN_ACL_UNSAFE)
            transaction = client.transaction()
            transaction.delete(KEYRING)
            assert [type(result) for result in transaction.commit()] == [NoAuthError]
            client.stop()
    owner.sync(KEYRING)
    assert owner.get(KEYRING) == keyring
    owner.stop()


def test_vault_fails_over_and_its_keyring_stays_protected(cluster: Cluster, vaults: list[Vault]) -> None:
    first = find_active(vaults)
    first.call("secret/first", {"value": "1"})
    assert_keyring_is_protected(cluster)

    first.kill()
    second = find_active(vaults)
    assert second.call("secret/first")["data"] == {"value": "1"}
    second.call("secret/second", {"value": "2"})

    cluster.leader().kill()
    cluster.leader()
    # Vault steps down if its connection breaks, so either remaining server may be active now.
    find_active(vaults).call("secret/third", {"value": "3"})
    find_active(vaults).kill()
    last = find_active(vaults)
    assert [last.call(f"secret/{name}")["data"]["value"] for name in ("first", "second", "third")] == ["1", "2", "3"]
    assert_keyring_is_protected(cluster)
