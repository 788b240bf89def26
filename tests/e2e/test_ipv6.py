"""Tests for a cluster that has only IPv6 addresses."""

from __future__ import annotations

import socket
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from quorate.net.port_reservation import PortReservation
from quorate.node.config.address import parse_address, wildcard_mismatch
from quorate.node.config.config import make_config
from tests.support.e2e.cluster import Cluster, Node, eventually
from tests.support.etcd.json_client import fetch


def started_members(endpoint: str) -> list[Any] | None:
    members = fetch(endpoint, "/v3/cluster/member/list", "{}")[1]["members"]
    return sorted(members, key=lambda member: member["name"]) if all("name" in member for member in members) else None


@pytest.mark.processes
def test_member_list_has_usable_ipv6_urls(tmp_path: Path) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("NOT TESTED WITH IPv6: this machine has no address ::1")
    reservation, cluster = PortReservation(), Cluster(tmp_path, 0)
    peers, clients, admins = ([f"[::1]:{port}" for port in reservation.take(3)] for _ in range(3))
    try:
        for node in range(3):
            settings = {
                "cluster": "ipv6",
                "node": node,
                "data": str(tmp_path / f"data-{node}"),
                "members": {str(number): peer for number, peer in enumerate(peers)},
                "services": ["etcd"],
                "listen": {"etcd": clients[node], "admin": admins[node]},
            }
            cluster.nodes.append(Node(make_config(settings), tmp_path / f"node-{node}", ()))
        cluster.start()
        for client in clients:
            members = eventually(partial(started_members, client), "all members have announced their URLs")
            assert [member["peerURLs"] for member in members] == [[f"http://{peer}"] for peer in peers]
            assert [member["clientURLs"] for member in members] == [[f"http://{address}"] for address in clients]
    finally:
        cluster.close()
        reservation.release()


def test_wildcard_of_other_address_family_is_reported() -> None:
    def mismatch(listener: str, peer_address: str) -> str:
        return wildcard_mismatch(parse_address(listener), parse_address(peer_address)) or ""

    assert 'listen on "[::]:2379"' in mismatch("0.0.0.0:2379", "[fd00::1]:3181")
    assert 'listen on "0.0.0.0:2379"' in mismatch("[::]:2379", "10.0.0.1:3181")
    assert not mismatch("[::]:2379", "[fd00::1]:3181")
    assert not mismatch("127.0.0.1:2379", "[fd00::1]:3181")
    assert not mismatch("0.0.0.0:2379", "node-1:3181")
