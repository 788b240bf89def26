"""What users cost the leader, in processor time for each request: under the same load, with users off and on in turn.

The least of all rounds counts: what else runs on the machine only adds to it.

    python bench/etcd_auth.py --rounds 5

The loads are those of `bench/etcd.py`, 8 connections with 32 streams; with users they are one's who may use one prefix.
Every change of a user ends old tokens, so each round logs in anew.
"""

from __future__ import annotations

import argparse
import os
import tempfile
from pathlib import Path

from google.protobuf.message import Message

from harness.cluster import QuorateNodes, cpu_seconds, reported_errors
from harness.etcd_cluster import PUT, RANGE, Calls, etcd_mode, refused_is_an_error
from loadgen import h2load
from loadgen.h2load import Shape
from quorate.wire.etcd import etcd_pb2 as pb

SHAPE = Shape(8, 32)
KEY = b"key-0"
AUTH = "/etcdserverpb.Auth/"


def prepare(calls: Calls) -> None:
    permission = pb.Permission(permType=pb.Permission.READWRITE, key=b"key-", range_end=b"key.")
    requests: list[tuple[str, Message]] = [
        *(("UserAdd", pb.AuthUserAddRequest(name=name, password=name)) for name in ("root", "ann")),
        ("UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root")),
        ("RoleAdd", pb.AuthRoleAddRequest(name="keys")),
        ("RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name="keys", perm=permission)),
        ("UserGrantRole", pb.AuthUserGrantRoleRequest(user="ann", role="keys")),
    ]
    for name, request in requests:
        calls.call(AUTH + name, request, pb.AuthEnableResponse)


def switch(endpoint: str, on: bool) -> list[str]:
    """The headers for the load."""
    with refused_is_an_error(), Calls(endpoint) as calls:
        if on:
            calls.call(AUTH + "AuthEnable", pb.AuthEnableRequest(), pb.AuthEnableResponse)
            request = pb.AuthenticateRequest(name="ann", password="ann")
            return [f"token: {calls.call(AUTH + 'Authenticate', request, pb.AuthenticateResponse).token}"]
        root = pb.AuthenticateRequest(name="root", password="root")
        token = calls.call(AUTH + "Authenticate", root, pb.AuthenticateResponse).token
        calls.call(AUTH + "AuthDisable", pb.AuthDisableRequest(), pb.AuthDisableResponse, token)
        return []


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3, help="of each load, without users and with them (default 3)")
    parser.add_argument("--requests", type=int, default=20_000, help="in each measurement (default 20000)")
    arguments = parser.parse_args()
    loads: list[tuple[str, str, Message]] = [
        ("put", PUT, pb.PutRequest(key=KEY, value=os.urandom(100))),
        ("range", RANGE, pb.RangeRequest(key=KEY)),
    ]
    found: dict[tuple[str, bool], list[float]] = {}
    with (
        tempfile.TemporaryDirectory(prefix="bench-etcd-users-") as name,
        QuorateNodes(Path(name) / "nodes", 3, "etcd", etcd_mode) as cluster,
    ):
        modes = cluster.modes()
        endpoint = next(endpoint for endpoint, mode in modes.items() if mode == "leader")
        leader = cluster.processes[[*modes].index(endpoint)].pid
        with refused_is_an_error(), Calls(endpoint) as calls:
            prepare(calls)
            calls.call(*loads[0][1:], pb.PutResponse)
        for _ in range(arguments.rounds):
            for on in (False, True):
                headers = switch(endpoint, True) if on else []
                for kind, path, request in loads:
                    before_s = cpu_seconds(leader)
                    h2load.send(endpoint, path, request.SerializeToString(), SHAPE, arguments.requests, headers)
                    used_us = (cpu_seconds(leader) - before_s) * 1e6 / arguments.requests
                    found.setdefault((kind, on), []).append(used_us)
                if on:
                    switch(endpoint, False)
    for kind, _, _ in loads:
        without, with_users = (min(found[kind, on]) for on in (False, True))
        print(f"{kind:<6} {without:5.1f} us without users  {with_users:5.1f} us with them  {with_users / without:.2f}x")


if __name__ == "__main__":
    with reported_errors():
        main()
