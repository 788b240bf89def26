"""Measures the leader's CPU time per etcd request with authentication disabled and enabled.

    python bench/etcd_auth.py --rounds 5

The minimum over all rounds is reported, because other activity on the machine can only add to it. The load is the 8x32
load of `bench/etcd.py` (8 connections with 32 streams each). With authentication enabled, requests come from a user who
has permission for one prefix. Every auth change invalidates existing tokens, so each round logs in again.
"""

from __future__ import annotations

import argparse
import os
import tempfile
from pathlib import Path

from google.protobuf.message import Message

from harness.cluster import QuorateNodes, cpu_seconds, exit_on_error
from harness.etcd_cluster import PUT, RANGE, UnaryClient, etcd_mode, translate_rpc_errors
from loadgen import h2load
from loadgen.h2load import Concurrency
from quorate.net.wire.etcd import etcd_pb2 as pb

SHAPE = Concurrency(8, 32)
KEY = b"key-0"
AUTH_PREFIX = "/etcdserverpb.Auth/"


def create_users(calls: UnaryClient, key: bytes = b"key-", range_end: bytes = b"key.") -> None:
    """Create the users root and ann. The latter may read and write only the given range."""
    permission = pb.Permission(permType=pb.Permission.READWRITE, key=key, range_end=range_end)
    requests: list[tuple[str, Message]] = [
        *(("UserAdd", pb.AuthUserAddRequest(name=name, password=name)) for name in ("root", "ann")),
        ("UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root")),
        ("RoleAdd", pb.AuthRoleAddRequest(name="keys")),
        ("RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name="keys", perm=permission)),
        ("UserGrantRole", pb.AuthUserGrantRoleRequest(user="ann", role="keys")),
    ]
    for name, request in requests:
        calls.call(AUTH_PREFIX + name, request, pb.AuthEnableResponse)


def set_auth(endpoint: str, enabled: bool) -> list[str]:
    """Enable or disable authentication, and return the request headers that the load must use."""
    with translate_rpc_errors(), UnaryClient(endpoint) as calls:
        if enabled:
            calls.call(AUTH_PREFIX + "AuthEnable", pb.AuthEnableRequest(), pb.AuthEnableResponse)
            request = pb.AuthenticateRequest(name="ann", password="ann")
            return [f"token: {calls.call(AUTH_PREFIX + 'Authenticate', request, pb.AuthenticateResponse).token}"]
        root = pb.AuthenticateRequest(name="root", password="root")
        token = calls.call(AUTH_PREFIX + "Authenticate", root, pb.AuthenticateResponse).token
        calls.call(AUTH_PREFIX + "AuthDisable", pb.AuthDisableRequest(), pb.AuthDisableResponse, token)
        return []


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3, help="runs of each load, with auth off and on (default 3)")
    parser.add_argument("--requests", type=int, default=20_000, help="requests per measurement (default 20000)")
    arguments = parser.parse_args()
    loads: list[tuple[str, str, Message]] = [
        ("put", PUT, pb.PutRequest(key=KEY, value=os.urandom(100))),
        ("range", RANGE, pb.RangeRequest(key=KEY)),
    ]
    cpu_us_by_case: dict[tuple[str, bool], list[float]] = {}
    with (
        tempfile.TemporaryDirectory(prefix="bench-etcd-users-") as name,
        QuorateNodes(Path(name) / "nodes", 3, "etcd", etcd_mode) as cluster,
    ):
        modes = cluster.modes()
        endpoint = next(endpoint for endpoint, mode in modes.items() if mode == "leader")
        leader_pid = cluster.processes[[*modes].index(endpoint)].pid
        with translate_rpc_errors(), UnaryClient(endpoint) as calls:
            create_users(calls)
            calls.call(*loads[0][1:], pb.PutResponse)
        for _ in range(arguments.rounds):
            for enabled in (False, True):
                headers = set_auth(endpoint, True) if enabled else []
                for operation, path, request in loads:
                    before_s = cpu_seconds(leader_pid)
                    h2load.send(endpoint, path, request.SerializeToString(), SHAPE, arguments.requests, headers)
                    used_us = (cpu_seconds(leader_pid) - before_s) * 1e6 / arguments.requests
                    cpu_us_by_case.setdefault((operation, enabled), []).append(used_us)
                if enabled:
                    set_auth(endpoint, False)
    for operation, _, _ in loads:
        without_auth, with_auth = (min(cpu_us_by_case[operation, enabled]) for enabled in (False, True))
        print(
            f"{operation:<6} {without_auth:5.1f} us without auth  {with_auth:5.1f} us with auth  "
            f"{with_auth / without_auth:.2f}x"
        )


if __name__ == "__main__":
    with exit_on_error():
        main()
