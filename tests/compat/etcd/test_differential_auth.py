"""Random users, roles, permissions and requests to a real etcd 3.5 and to Quorate: both permit and refuse the same.

    ETCD_DIFFERENTIAL_SECONDS=600 pytest tests/compat/etcd/test_differential_auth.py

What later releases of 3.5 check and 3.5.1 does not is left out: nested transactions, puts with `prev_kv` or a lease in
transactions, compactions, lists of leases by others than root, and leases of nobody.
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

from quorate.wire.etcd import etcd_pb2 as pb
from tests.support.etcd.differential import Server
from tests.support.etcd.json_client import JsonServer
from tests.support.etcd.servers import Etcd, Quorate
from tests.support.fixtures.client_servers import etcd_35
from tests.support.marks import thorough

SECONDS = float(os.environ.get("ETCD_DIFFERENTIAL_SECONDS", "0"))
SEED = int(os.environ.get("ETCD_DIFFERENTIAL_SEED", "1"))
SEQUENCES, STEPS = 2, 150

USERS, ROLES = ("root", "ann", "ben", "cleo"), ("root", "r1", "r2", "r3")
PASSWORDS = ("one", "two")
RANGES = {b"a": b"", b"b": b"d", b"c": b"e", b"d": b"\0", b"\0": b"\0", b"ba": b"bb"}
"""Key -> end: two permissions of one key and different ends are listed twice by etcd if the second is granted again."""
ENDS = (b"", b"", b"", b"\0", b"bb", b"d", b"e", b"f")
KEYS = (b"a", b"b", b"ba", b"c", b"d", b"e")
LEASES = (7, 8)


class Step(NamedTuple):
    user: str
    """Empty for somebody without a token."""
    request: Message

    def __str__(self) -> str:
        return f"{self.user or '-':<5}{type(self.request).__name__} {str(self.request)!r}"


class Draw:
    def __init__(self, seed: int) -> None:
        self._chance = random.Random(seed)

    def one(self, choices: Sequence[Any]) -> Any:
        return self._chance.choice(choices)

    def keys(self) -> dict[str, Any]:
        key, end = self.one(KEYS), self.one(ENDS)
        return {"key": key, "range_end": end if end in (b"", b"\0") or key < end else b""}

    def change(self) -> Message:
        user, role, key = self.one(USERS), self.one(ROLES), self.one([*RANGES])
        permission = pb.Permission(permType=self.one(pb.Permission.Type.values()), key=key, range_end=RANGES[key])
        grant = pb.AuthRoleGrantPermissionRequest(name=role, perm=permission)
        changes: list[Message] = [
            *([grant] * 5),
            *([pb.AuthUserGrantRoleRequest(user=user, role=role)] * 3),
            pb.AuthRoleRevokePermissionRequest(role=role, key=key, range_end=RANGES[key]),
            pb.AuthUserAddRequest(name=user, password=self.one(PASSWORDS)),
            pb.AuthUserAddRequest(name=user, options=pb.UserAddOptions(no_password=True)),
            pb.AuthUserChangePasswordRequest(name=user, password=self.one(PASSWORDS)),
            pb.AuthUserRevokeRoleRequest(name=user, role=role),
            pb.AuthUserDeleteRequest(name=user),
            pb.AuthRoleAddRequest(name=role),
            pb.AuthRoleDeleteRequest(role=role),
            pb.AuthEnableRequest(),
        ]
        return self.one(changes)  # type: ignore[no-any-return]

    def question(self) -> Message:
        questions = [
            pb.AuthUserGetRequest(name=self.one(USERS)),
            pb.AuthRoleGetRequest(role=self.one(ROLES)),
            *(pb.AuthUserListRequest(), pb.AuthRoleListRequest(), pb.AuthStatusRequest()),
        ]
        return self.one(questions)  # type: ignore[no-any-return]

    def put(self, **options: Any) -> pb.PutRequest:
        return pb.PutRequest(key=self.one(KEYS), value=self.one((b"1", b"2")), **options)

    def txn(self) -> pb.TxnRequest:
        def operation() -> pb.RequestOp:
            return self.one(  # type: ignore[no-any-return]
                [
                    pb.RequestOp(request_put=self.put()),
                    pb.RequestOp(request_range=pb.RangeRequest(**self.keys())),
                    pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(**self.keys(), prev_kv=self.one((0, 1)))),
                ]
            )

        compare = pb.Compare(target=pb.Compare.VERSION, result=pb.Compare.GREATER, key=self.one(KEYS))
        return pb.TxnRequest(compare=[compare], success=[operation()], failure=[operation()])

    def use(self) -> Message:
        """Of keys and leases."""
        uses = [
            self.put(lease=self.one((0, *LEASES)), prev_kv=self.one((0, 0, 1))),
            *(pb.RangeRequest(**self.keys(), serializable=self.one((0, 1))), self.txn()),
            pb.DeleteRangeRequest(**self.keys(), prev_kv=self.one((0, 1))),
            self.one([pb.LeaseGrantRequest(ID=self.one(LEASES), TTL=600), pb.LeaseRevokeRequest(ID=self.one(LEASES))]),
        ]
        return self.one(uses)  # type: ignore[no-any-return]

    def steps(self, count: int) -> Iterator[Step]:
        """Users with roles first, so that there is something to permit."""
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
            [kind] = self._chance.choices((self.change, self.question, self.use, self.login), (20, 10, 60, 10))
            user = "root" if kind == self.change and self.one((0, 1, 1)) else self.one(("", *USERS))
            request = kind()
            if isinstance(request, pb.LeaseGrantRequest | pb.LeaseRevokeRequest):
                user = user or "ann"
            yield Step(user, request)

    def login(self) -> Message:
        return pb.AuthenticateRequest(name=self.one(USERS), password=self.one(PASSWORDS))


class Side(Server):
    """One server, with the tokens that it has given."""

    tokens: dict[str, str]

    def begin(self) -> None:
        """Without users, roles, keys and leases."""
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

    def take(self, step: Step) -> str:
        request = step.request
        token = self.tokens.get(step.user, "")
        future = self.start(self.absolute(request), token)
        if isinstance(request, pb.AuthenticateRequest) and future.exception() is None:
            self.tokens[request.name] = future.result().token
            return "a token"
        if isinstance(request, pb.AuthStatusRequest) and future.exception() is None:
            future.result().authRevision -= self.auth_revision
        return self.answer(request, future)[0]


class JsonSide(Side, JsonServer):
    """The same requests as JSON."""


@pytest.fixture(scope="module", params=[Side, *thorough(JsonSide)])
def sides(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Side]]:
    folder: Path = tmp_path_factory.mktemp("users")
    with (
        Etcd(folder / "etcd", program=str(etcd_35()), options=["--bcrypt-cost", "4"]) as etcd,
        Quorate(folder / "quorate", settings={"etcd": {"bcrypt_cost": 4}}) as quorate,
        request.param("etcd", etcd.endpoints[0]) as theirs,
        request.param("Quorate", quorate.endpoints[0]) as ours,
    ):
        yield [theirs, ours]


def difference(sides: Sequence[Side], steps: Sequence[Step]) -> tuple[int, str] | None:
    """(number of the first step that is answered differently, the answers)"""
    for side in sides:
        side.begin()
    for number, step in enumerate(steps, 1):
        theirs, ours = (side.take(step) for side in sides)
        if theirs != ours:
            return number, f"etcd:    {theirs}\nQuorate: {ours}"
    return None


def shrunk(sides: Sequence[Side], steps: list[Step], number: int) -> list[Step]:
    """Without those that it does not take, as far as a quarter of a minute goes."""
    kept, until_s = steps[:number], time.monotonic() + 15
    for place in range(len(kept) - 2, -1, -1):
        if time.monotonic() > until_s:
            break
        fewer = kept[:place] + kept[place + 1 :]
        found = difference(sides, fewer)
        if found is not None:
            kept = fewer[: found[0]]
    return kept


@pytest.mark.processes
@pytest.mark.timeout(max(300, 2 * SECONDS))
def test_random_users_may_do_what_etcd_lets_them(sides: list[Side]) -> None:
    until_s = time.monotonic() + SECONDS
    for seed in itertools.count(SEED):
        if seed >= SEED + SEQUENCES and time.monotonic() >= until_s:
            break
        steps = list(Draw(seed).steps(STEPS))
        found = difference(sides, steps)
        if found is not None:
            few = shrunk(sides, steps, found[0])
            last = difference(sides, few) or found
            pytest.fail("\n".join([f"seed {seed}:", *map(str, few), last[1]]), pytrace=False)
