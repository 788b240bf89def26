"""Differential tests that check that etcd 3.5 and Quorate authorize random users and requests identically.

    ETCD_DIFFERENTIAL_SECONDS=600 pytest tests/compat/etcd/test_differential_auth.py

The tests omit requests that later 3.5 releases check but 3.5.1 does not: nested transactions, puts with `prev_kv` or a
lease in transactions, compactions, lease lists by users other than root, and anonymous lease requests.
"""

from __future__ import annotations

import itertools
import os
import random
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from google.protobuf.message import Message

from quorate.net.wire.etcd import etcd_pb2 as pb
from tests.support.etcd.differential import Server
from tests.support.etcd.json_client import JsonServer
from tests.support.etcd.servers import Etcd, Quorate
from tests.support.fixtures.client_servers import etcd_35

SECONDS = float(os.environ.get("ETCD_DIFFERENTIAL_SECONDS", "0"))
SEED = int(os.environ.get("ETCD_DIFFERENTIAL_SEED", "1"))
SEQUENCES, STEPS = 2, 150

USERS, ROLES = ("root", "ann", "ben", "cleo"), ("root", "r1", "r2", "r3")
PASSWORDS = ("one", "two")
PERMISSION_RANGES = {b"a": b"", b"b": b"d", b"c": b"e", b"d": b"\0", b"\0": b"\0", b"ba": b"bb"}
"""Maps each key to a single range end. If one key has permissions with two ends, etcd lists the second twice when it is
granted again.
"""
RANGE_ENDS = (b"", b"", b"", b"\0", b"bb", b"d", b"e", b"f")
KEYS = (b"a", b"b", b"ba", b"c", b"d", b"e")
LEASES = (7, 8)


class Step(NamedTuple):
    """A request and the user who sends it."""

    user: str
    """Empty for an anonymous client."""
    request: Message

    def __str__(self) -> str:
        return f"{self.user or '-':<5}{type(self.request).__name__} {str(self.request)!r}"


class StepGenerator:
    """Generates random steps that manage users and roles and access keys and leases."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)

    def choose(self, choices: Sequence[Any]) -> Any:
        return self._rng.choice(choices)

    def key_range(self) -> dict[str, Any]:
        key, end = self.choose(KEYS), self.choose(RANGE_ENDS)
        return {"key": key, "range_end": end if end in (b"", b"\0") or key < end else b""}

    def auth_change(self) -> Message:
        user, role, key = self.choose(USERS), self.choose(ROLES), self.choose([*PERMISSION_RANGES])
        permission = pb.Permission(
            permType=self.choose(pb.Permission.Type.values()), key=key, range_end=PERMISSION_RANGES[key]
        )
        grant = pb.AuthRoleGrantPermissionRequest(name=role, perm=permission)
        changes: list[Message] = [
            *([grant] * 5),
            *([pb.AuthUserGrantRoleRequest(user=user, role=role)] * 3),
            pb.AuthRoleRevokePermissionRequest(role=role, key=key, range_end=PERMISSION_RANGES[key]),
            pb.AuthUserAddRequest(name=user, password=self.choose(PASSWORDS)),
            pb.AuthUserAddRequest(name=user, options=pb.UserAddOptions(no_password=True)),
            pb.AuthUserChangePasswordRequest(name=user, password=self.choose(PASSWORDS)),
            pb.AuthUserRevokeRoleRequest(name=user, role=role),
            pb.AuthUserDeleteRequest(name=user),
            pb.AuthRoleAddRequest(name=role),
            pb.AuthRoleDeleteRequest(role=role),
            pb.AuthEnableRequest(),
        ]
        return self.choose(changes)  # type: ignore[no-any-return]

    def auth_query(self) -> Message:
        queries = [
            pb.AuthUserGetRequest(name=self.choose(USERS)),
            pb.AuthRoleGetRequest(role=self.choose(ROLES)),
            pb.AuthUserListRequest(),
            pb.AuthRoleListRequest(),
            pb.AuthStatusRequest(),
        ]
        return self.choose(queries)  # type: ignore[no-any-return]

    def put(self, **options: Any) -> pb.PutRequest:
        return pb.PutRequest(key=self.choose(KEYS), value=self.choose((b"1", b"2")), **options)

    def txn(self) -> pb.TxnRequest:
        def operation() -> pb.RequestOp:
            return self.choose(  # type: ignore[no-any-return]
                [
                    pb.RequestOp(request_put=self.put()),
                    pb.RequestOp(request_range=pb.RangeRequest(**self.key_range())),
                    pb.RequestOp(
                        request_delete_range=pb.DeleteRangeRequest(**self.key_range(), prev_kv=self.choose((0, 1)))
                    ),
                ]
            )

        compare = pb.Compare(target=pb.Compare.VERSION, result=pb.Compare.GREATER, key=self.choose(KEYS))
        return pb.TxnRequest(compare=[compare], success=[operation()], failure=[operation()])

    def data_request(self) -> Message:
        """Return a request for keys or leases."""
        requests = [
            self.put(lease=self.choose((0, *LEASES)), prev_kv=self.choose((0, 0, 1))),
            pb.RangeRequest(**self.key_range(), serializable=self.choose((0, 1))),
            self.txn(),
            pb.DeleteRangeRequest(**self.key_range(), prev_kv=self.choose((0, 1))),
            self.choose(
                [pb.LeaseGrantRequest(ID=self.choose(LEASES), TTL=600), pb.LeaseRevokeRequest(ID=self.choose(LEASES))]
            ),
        ]
        return self.choose(requests)  # type: ignore[no-any-return]

    def steps(self, count: int) -> Iterator[Step]:
        """Yield steps that set up users and roles and enable authentication, followed by `count` random steps."""
        for name in USERS:
            yield Step("", pb.AuthUserAddRequest(name=name, password="one"))
        for name in ROLES:
            yield Step("", pb.AuthRoleAddRequest(name=name))
        for user, role in zip(USERS, ROLES, strict=True):
            yield Step("", pb.AuthUserGrantRoleRequest(user=user, role=role))
        yield Step("", pb.AuthEnableRequest())
        for name in USERS:
            yield Step("", pb.AuthenticateRequest(name=name, password="one"))
        for _ in range(count):
            [factory] = self._rng.choices(
                (self.auth_change, self.auth_query, self.data_request, self.login), (20, 10, 60, 10)
            )
            user = "root" if factory == self.auth_change and self.choose((0, 1, 1)) else self.choose(("", *USERS))
            request = factory()
            if isinstance(request, pb.LeaseGrantRequest | pb.LeaseRevokeRequest):
                user = user or "ann"
            yield Step(user, request)

    def login(self) -> Message:
        return pb.AuthenticateRequest(name=self.choose(USERS), password=self.choose(PASSWORDS))


class AuthServer(Server):
    """One of the compared servers, with the auth tokens that it has issued."""

    tokens: dict[str, str]

    def reset_auth(self) -> None:
        """Disable authentication and delete all users, roles, keys and leases."""
        root = getattr(self, "tokens", {}).get("root", "")
        for request in (pb.AuthenticateRequest(name="root", password=password) for password in PASSWORDS):
            root = getattr(self.start(request).exception() or self.start(request).result(), "token", root)
        if self.start(pb.AuthDisableRequest(), root).exception() is not None:
            self.call(pb.AuthDisableRequest())
        for name in self.call(pb.AuthUserListRequest()).users:
            self.call(pb.AuthUserDeleteRequest(name=name))
        for name in self.call(pb.AuthRoleListRequest()).roles:
            self.call(pb.AuthRoleDeleteRequest(role=name))
        self.tokens = {}
        self.reset()
        self.auth_revision = self.call(pb.AuthStatusRequest()).authRevision

    def execute(self, step: Step) -> str:
        request = step.request
        token = self.tokens.get(step.user, "")
        future = self.start(self.to_absolute(request), token)
        if isinstance(request, pb.AuthenticateRequest) and future.exception() is None:
            self.tokens[request.name] = future.result().token
            return "a token"
        if isinstance(request, pb.AuthStatusRequest) and future.exception() is None:
            future.result().authRevision -= self.auth_revision
        return self.await_response(request, future)[0]


class JsonAuthServer(AuthServer, JsonServer):
    """An `AuthServer` whose requests are sent as JSON."""


@pytest.fixture(scope="module", params=[AuthServer, JsonAuthServer])
def servers(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[AuthServer]]:
    directory: Path = tmp_path_factory.mktemp("users")
    with (
        Etcd(directory / "etcd", program=str(etcd_35()), options=["--bcrypt-cost", "4"]) as etcd,
        Quorate(directory / "quorate", settings={"etcd": {"bcrypt_cost": 4}}) as quorate,
        request.param("etcd", etcd.endpoints[0]) as etcd_server,
        request.param("Quorate", quorate.endpoints[0]) as quorate_server,
    ):
        yield [etcd_server, quorate_server]


def find_mismatch(servers: Sequence[AuthServer], steps: Sequence[Step]) -> tuple[int, str] | None:
    """Return the number of the first step with different responses and a description of both, or `None`."""
    for server in servers:
        server.reset_auth()
    for number, step in enumerate(steps, 1):
        expected, actual = (server.execute(step) for server in servers)
        if expected != actual:
            return number, f"etcd:    {expected}\nQuorate: {actual}"
    return None


def shrink(servers: Sequence[AuthServer], steps: list[Step], number: int) -> list[Step]:
    """Remove the steps that are not needed to reproduce the mismatch, for at most 15 seconds."""
    remaining, deadline_s = steps[:number], time.monotonic() + 15
    for index in range(len(remaining) - 2, -1, -1):
        if time.monotonic() > deadline_s:
            break
        candidate = remaining[:index] + remaining[index + 1 :]
        mismatch = find_mismatch(servers, candidate)
        if mismatch is not None:
            remaining = candidate[: mismatch[0]]
    return remaining


@pytest.mark.processes
@pytest.mark.timeout(max(300, 2 * SECONDS))
def test_authorization_of_random_requests_matches_etcd(servers: list[AuthServer]) -> None:
    deadline_s = time.monotonic() + SECONDS
    for seed in itertools.count(SEED):
        if seed >= SEED + SEQUENCES and time.monotonic() >= deadline_s:
            break
        steps = list(StepGenerator(seed).steps(STEPS))
        mismatch = find_mismatch(servers, steps)
        if mismatch is not None:
            shrunk_steps = shrink(servers, steps, mismatch[0])
            final_mismatch = find_mismatch(servers, shrunk_steps) or mismatch
            pytest.fail("\n".join([f"seed {seed}:", *map(str, shrunk_steps), final_mismatch[1]]), pytrace=False)
