"""Tests the error texts by which etcd's clients decide what to do, spelled out as those clients match them."""

from __future__ import annotations

import pytest

from quorate.net.wire.etcd.errors import EtcdError


@pytest.mark.parametrize(
    ("clients", "error", "code", "text"),
    [
        ("Kubernetes, Cilium", EtcdError.COMPACTED, "OutOfRange", "mvcc: required revision has been compacted"),
        ("Kubernetes", EtcdError.FUTURE_REVISION, "OutOfRange", "mvcc: required revision is a future revision"),
        ("Kubernetes", EtcdError.REQUEST_TOO_LARGE, "InvalidArgument", "request is too large"),
        ("Kubernetes controllers", EtcdError.TIMEOUT, "Unavailable", "request timed out"),
        ("Patroni, Cilium", EtcdError.LEASE_NOT_FOUND, "NotFound", "requested lease not found"),
        ("Patroni", EtcdError.AUTH_FAILED, "InvalidArgument", "authentication failed, invalid user ID or password"),
        ("Patroni, jetcd, APISIX", EtcdError.PERMISSION_DENIED, "PermissionDenied", "permission denied"),
        ("clientv3, Patroni, APISIX", EtcdError.NO_USER, "InvalidArgument", "user name is empty"),
        ("clientv3, Patroni", EtcdError.AUTH_NOT_ENABLED, "FailedPrecondition", "authentication is not enabled"),
        ("clientv3, Patroni, jetcd", EtcdError.AUTH_REVISION_OLD, "InvalidArgument", "revision of auth store is old"),
        ("clientv3, Patroni, jetcd", EtcdError.INVALID_TOKEN, "Unauthenticated", "invalid auth token"),
        ("clientv3, jetcd", EtcdError.NO_LEADER, "Unavailable", "no leader"),
        ("etcdctl", EtcdError.NO_ROOT_ROLE, "FailedPrecondition", "root user does not have root role"),
        ("APISIX", EtcdError.EMPTY_KEY, "InvalidArgument", "key is not provided"),
    ],
)
def test_error_has_the_text_that_clients_match(clients: str, error: EtcdError, code: str, text: str) -> None:
    assert error.reason == f"rpc error: code = {code} desc = etcdserver: {text}", f"needed by {clients}"
