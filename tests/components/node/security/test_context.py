"""Tests that a service which is enabled at run time is protected like one in the configuration."""

from __future__ import annotations

import asyncio
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

from quorate.common.security.ca import CertificateAuthority
from quorate.node import main
from quorate.node.config.config import NodeConfig, make_config
from quorate.node.main import build_service
from quorate.node.security import context
from quorate.node.security.context import SecurityContext
from quorate.storage.disk.memory import MemoryDisk


def zookeeper_only(**settings: Any) -> NodeConfig:
    base = {"cluster": "lab", "node": 0, "data": "data", "members": {"0": "127.0.0.1:3181"}, "services": ["zookeeper"]}
    return make_config(base | settings)


def test_tls_files_of_a_later_service_are_loaded_on_first_use(tmp_path: Path) -> None:
    files = {"cert": str(tmp_path / "node-0.pem"), "key": str(tmp_path / "node-0.key")}
    security = SecurityContext.from_config(zookeeper_only(tls={"etcd": files}), MemoryDisk())
    with pytest.raises(OSError, match="cannot be read"):
        security.credentials("etcd")
    CertificateAuthority.create(tmp_path, "lab", 2).issue("node", "0", ["127.0.0.1"], 1)
    assert security.credentials("etcd") is security.tls["etcd"].credentials
    assert security.credentials("zookeeper") is None


def test_later_service_is_not_exposed_in_plaintext() -> None:
    listen = {"etcd": "0.0.0.0:2379"}
    with pytest.raises(OSError, match="the traffic is not encrypted"):
        build_service("etcd", zookeeper_only(listen=listen))
    assert build_service("etcd", zookeeper_only(listen=listen, insecure=["etcd"])).host == "0.0.0.0"


def test_later_service_loads_its_keys_outside_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first certificate or JWT key imports `cryptography`, which would stall every node for about 100 ms."""
    config, threads = zookeeper_only(), []
    security = SecurityContext.from_config(config, MemoryDisk())
    for module, name in ((main, "build_service"), (context, "load_tls_files")):
        monkeypatch.setattr(module, name, lambda *_: threads.append(threading.current_thread()))
    asyncio.run(main._find_service(config, security, "etcd"))
    assert len(threads) == 2 and threading.current_thread() not in threads


def test_later_service_with_a_missing_library_is_only_replicated(monkeypatch: pytest.MonkeyPatch) -> None:
    config = zookeeper_only(etcd={"auth_token": "jwt,sign-method=ES256,priv-key=jwt.key"})
    monkeypatch.setitem(sys.modules, "quorate.services.etcd.auth.jwt_tokens", None)
    hosted = asyncio.run(main._find_service(config, SecurityContext.from_config(config, MemoryDisk()), "etcd"))
    assert hosted is not None and "jwt_tokens" in hosted.problem
