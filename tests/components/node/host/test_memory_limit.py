"""Tests how a node finds its memory limit, and the defaults that it derives from it."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.node.config.config import NodeConfig, make_config
from quorate.node.host.memory_limit import client_memory_bytes, needed_memory_bytes, quota_bytes, read_memory_limit
from quorate.services.registry import SERVICES

MIB, GIB = 1 << 20, 1 << 30


def config_with(**settings: object) -> NodeConfig:
    return make_config({"cluster": "demo", "node": 0, "data": "data", "members": {"0": "127.0.0.1:3181"}, **settings})


@pytest.mark.parametrize(
    ("cgroups", "files"),
    [
        ("0::/", {"memory.max": 300 * MIB}),
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.max": 300 * MIB}),
        ("0::/a/b", {"a/b/memory.max": 300 * MIB, "a/memory.max": 400 * MIB}),
        ("5:cpu:/x\n4:memory:/a\n0::/", {"memory/a/memory.limit_in_bytes": 300 * MIB}),
        ("4:memory:/docker/path-on-the-host", {"memory/memory.limit_in_bytes": 300 * MIB}),
    ],
)
def test_smallest_cgroup_limit_applies(tmp_path: Path, cgroups: str, files: dict[str, object]) -> None:
    assert read_memory_limit(tmp_path) > 400 * MIB, "without cgroups, the limit is the machine's memory"
    for name, content in {"proc/self/cgroup": cgroups, **{f"sys/fs/cgroup/{n}": c for n, c in files.items()}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{content}\n")
    assert read_memory_limit(tmp_path) == 300 * MIB


@pytest.mark.parametrize("memory_bytes", [1536 * MIB, 3 * GIB, 32 * GIB, 1024 * GIB])
def test_defaults_of_all_services_fit_into_the_memory_limit(memory_bytes: int) -> None:
    quotas = [quota_bytes(config_with(), memory_bytes)] * len(SERVICES)
    assert set(quotas) == {min(memory_bytes // 16, 2 * GIB)}
    assert needed_memory_bytes(quotas, client_memory_bytes(config_with(), memory_bytes)) <= memory_bytes


def test_needed_memory_includes_the_headroom_of_each_quota() -> None:
    assert needed_memory_bytes([64 * MIB] * 4, 256 * MIB) == (256 + 2 * 4 * 72 + 256) * MIB


def test_configured_limits_ignore_the_memory_limit() -> None:
    config = config_with(limits={"quota_bytes": 6 * GIB, "memory_bytes": 7 * GIB})
    assert quota_bytes(config, GIB) == 6 * GIB
    assert client_memory_bytes(config, GIB) == 7 * GIB


def test_default_budget_for_clients_holds_the_largest_request() -> None:
    config = config_with(limits={"max_request_bytes": 16 * MIB, "max_output_buffer_bytes": 16 * MIB})
    assert client_memory_bytes(config, GIB) == 512 * MIB
