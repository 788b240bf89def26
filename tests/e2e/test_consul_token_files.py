"""Tests that a node loads and reloads the token files of `[consul]` like its other credential files."""

from __future__ import annotations

import shutil
import uuid
from contextlib import closing
from functools import partial
from pathlib import Path

import dns.message
import dns.query
import httpx
import pytest

import quorate
from tests.support.consul.token_files import write_token
from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster, Node, eventually, succeed
from tests.support.e2e.cluster import quorate as run_cli

SECRET = "11111111-2222-3333-4444-555555555555"


@pytest.mark.parametrize(
    ("key", "content", "mode", "problem"),
    [
        ("dns_token_file", SECRET, 0o644, "chmod"),
        ("dns_token_file", "# no token", 0o600, "exactly one token"),
        ("dns_token_file", f"{SECRET}\n{SECRET}", 0o600, "exactly one token"),
        ("acl_management_token_file", f"{SECRET}0", 0o600, "exactly one UUID"),
    ],
)
def test_unusable_file_prevents_the_start(tmp_path: Path, key: str, content: str, mode: int, problem: str) -> None:
    file = tmp_path / "token"
    server = quorate.Server(settings={"consul.acl_enabled": True, f"consul.{key}": write_token(file, content)})
    file.chmod(mode)
    with pytest.raises(quorate.CannotStart, match=f"consul.{key}.*{problem}") as raised, server:
        pass
    assert SECRET not in str(raised.value)


def test_changed_files_take_effect_without_a_restart(tmp_path: Path) -> None:
    files = {key: tmp_path / key for key in ("acl_management_token_file", "dns_token_file")}
    settings = {"acl_enabled": True, **{key: write_token(file, SECRET) for key, file in files.items()}}
    with closing(Cluster(tmp_path, 1, {"consul": settings}, services=["consul"], spare_services=["dns"])) as cluster:
        host, port = cluster.start().nodes[0].config.listen["dns"]

        def resolves() -> bool:
            query = dns.message.make_query("consul.service.consul", "A")
            return bool(dns.query.tcp(query, host, READY_TIMEOUT_S, port).answer)

        eventually(resolves, "DNS uses the management token")
        files["dns_token_file"].unlink()
        eventually(lambda: not resolves(), "DNS has lost its permissions")
        new_secret = str(uuid.uuid4())
        for file in files.values():
            write_token(file, new_secret)
        eventually(resolves, "the node has created the new token, and DNS uses it")
        assert status_with(cluster.nodes[0], SECRET) == 403


def status_with(node: Node, secret: str) -> int:
    url = f"http://{node.config.listen['consul']}/v1/acl/tokens"
    return httpx.get(url, headers={"x-consul-token": secret}, timeout=READY_TIMEOUT_S).status_code


def test_new_cluster_accepts_only_its_own_management_token(tmp_path: Path) -> None:
    file, backup, new_secret = tmp_path / "token", tmp_path / "backup", str(uuid.uuid4())
    settings = {"consul": {"acl_enabled": True, "acl_management_token_file": write_token(file, SECRET)}}
    with closing(Cluster(tmp_path / "old", 2, settings, services=["consul"])) as old:
        for node in old.start().nodes:
            eventually(partial(accepts, node, SECRET), "the token exists")
        succeed(old.command("snapshot", "save", str(backup)))
    write_token(file, new_secret)
    for command in ("restore", "recover"):
        with closing(Cluster(tmp_path / command, 1, settings, services=["consul"])) as new:
            [node] = new.nodes
            target = ("--data", str(node.data), "--node", "0", "--peer", node.peer)
            if command == "restore":
                succeed(run_cli("snapshot", "restore", str(backup), *target))
            else:
                shutil.copytree(old.nodes[0].data, node.data)
                succeed(run_cli("recover", *target, "--yes"))
            new.start()
            assert status_with(node, SECRET) == 403
            eventually(partial(accepts, node, new_secret), "the new token exists")


def accepts(node: Node, secret: str) -> bool:
    return status_with(node, secret) == 200
