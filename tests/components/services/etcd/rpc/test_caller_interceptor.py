"""Tests that plaintext requests bypass the check of their caller exactly while users are not required."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from quorate.common.security.required_credentials import ETCD_USER
from quorate.net.grpc.api import UnaryMethod
from quorate.net.grpc.status import Code
from quorate.node.config.config import make_config
from quorate.node.security.credential_rule import CredentialRule
from quorate.services.etcd.rpc.caller_interceptor import USERS_REQUIRED_MESSAGE, CallerInterceptor
from quorate.services.membership.store import ClusterStore

PATH = "/etcdserverpb.KV/Range"


@pytest.mark.parametrize("has_tls", [False, True])
def test_requirement_applies_at_once_to_a_method_that_a_call_already_has(has_tls: bool) -> None:
    config = make_config({"cluster": "shop", "node": 0, "data": "data", "members": {"0": "127.0.0.1:3181"}})
    rule = CredentialRule(config, ClusterStore(), {})
    required, handle, call = rule.required, Mock(), Mock(**{"principal.is_observer": False})
    interceptor = CallerInterceptor({PATH: UnaryMethod(handle)}, required, lambda _: True, None, has_tls=has_tls)
    interceptor.start()
    method = interceptor.methods[PATH]
    assert isinstance(method, UnaryMethod) and (method.handle is handle) != has_tls

    rule.on_handshake(1, False, [ETCD_USER])
    method.handle(call, b"refused")
    rule.on_handshake(1, False, [])
    method.handle(call, b"served")
    call.fail.assert_called_once_with(Code.PERMISSION_DENIED, USERS_REQUIRED_MESSAGE)
    handle.assert_called_once_with(call, b"served")
    assert (method.handle is handle) != has_tls

    interceptor.stop()
    assert not required.callbacks
