"""Tries every range of a small key space in every kind of request, as a user who may access only a part of it.

The model is a set of keys: a request is allowed only if the user has the permissions for each key of its range.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from itertools import combinations, product
from typing import Any

import pytest

from quorate.common.security.principal import AuthMethod, Principal
from quorate.net.grpc.api import UnaryMethod
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.etcd.frontend import EtcdFrontend
from quorate.services.etcd.pipeline.range_streams import RANGE_STREAM_PATH
from tests.support.etcd.auth_client import READ, READWRITE, WRITE, method_for
from tests.support.etcd.frontend_cluster import FrontendCluster
from tests.support.etcd.recorded_call import RecordedCall
from tests.support.zookeeper.frontend_cluster import on_simulated_loop

BOUNDS = [b"a", b"b", b"c", b"d", b"e", b"f"]
KEYS = [bound + suffix for bound in BOUNDS for suffix in (b"", b"x")]
RANGES = [*combinations(BOUNDS, 2), *product(BOUNDS, (b"", b"\0")), (b"\0", b"\0")]
GRANTS = [(READWRITE, b"a", b"b"), (READ, b"b", b"c"), (READWRITE, b"c", b"d"), (WRITE, b"d", b"e")]
GRANTS += [(READWRITE, b"e", b""), (READWRITE, b"f", b"\0")]
WATCH_PATH = "/etcdserverpb.Watch/Watch"


def keys_in(key: bytes, end: bytes) -> set[bytes]:
    return {each for each in KEYS if each == key or (key < each and (each < end or end == b"\0"))}


READABLE = {key for kind, *bounds in GRANTS if kind != WRITE for key in keys_in(*bounds)}
WRITABLE = {key for kind, *bounds in GRANTS if kind != READ for key in keys_in(*bounds)}


class Server:
    """Calls the gRPC handlers of a frontend directly."""

    def __init__(self) -> None:
        self._methods: dict[str, Any] = {}
        build = EtcdFrontend._build_methods
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(EtcdFrontend, "_build_methods", lambda *args: self._record(build(*args)))
            self.cluster = FrontendCluster(1, EtcdConfig())
        self.store = self.cluster.nodes[0].store

    def _record(self, methods: Any) -> Any:
        self._methods = methods
        return methods

    def start(self, request: Any, path: str = "", user: str = "ann") -> RecordedCall:
        call = RecordedCall()
        call.path, call.principal = path or method_for(request)[0], Principal(user, AuthMethod.CERTIFICATE)
        if isinstance(method := self._methods[call.path], UnaryMethod):
            method.handle(call, request.SerializeToString())
        else:
            call.handler = handler = method.open(call)
            handler.on_message(request.SerializeToString())
            if path == RANGE_STREAM_PATH:
                handler.on_half_close()
        return call

    async def as_root(self, *requests: Any) -> None:
        for request in requests:
            assert await is_allowed(self.start(request, user="root"))


async def is_allowed(call: RecordedCall) -> bool:
    while not (call.sent or call.is_done):  # noqa: ASYNC110
        await asyncio.sleep(0.001)
    assert call.failure in (None, EtcdError.PERMISSION_DENIED.value)
    return call.failure is None


@asynccontextmanager
async def serving() -> AsyncIterator[Server]:
    """Provide a server on which the user "ann" has each of `GRANTS` through a role of its own."""
    server, options = Server(), pb.UserAddOptions(no_password=True)
    await server.cluster.start()
    await server.as_root(*[pb.AuthUserAddRequest(name=name, options=options) for name in ("root", "ann")])
    for kind, key, end in GRANTS:
        await server.as_root(
            pb.AuthRoleAddRequest(name=key.decode()),
            pb.AuthRoleGrantPermissionRequest(
                name=key.decode(), perm=pb.Permission(permType=kind, key=key, range_end=end)
            ),
            pb.AuthUserGrantRoleRequest(user="ann", role=key.decode()),
        )
    await server.as_root(pb.AuthUserGrantRoleRequest(user="root", role="root"), pb.AuthEnableRequest())
    yield server
    await server.cluster.stop()
    assert not server.cluster.errors


def in_transactions(request: Any) -> Iterator[Any]:
    """Yield transactions that contain a request among allowed ones: in both branches, nested, and beside a write."""
    read = pb.RequestOp(request_range=pb.RangeRequest(key=b"a"))
    if isinstance(request, pb.Compare):
        inner = pb.TxnRequest(compare=[pb.Compare(key=b"a"), request, pb.Compare(key=b"a")])
    else:
        field = {pb.RangeRequest: "range", pb.PutRequest: "put", pb.DeleteRangeRequest: "delete_range"}[type(request)]
        operation = pb.RequestOp(**{f"request_{field}": request})
        inner = pb.TxnRequest(failure=[read, operation, read])
        yield request
        yield pb.TxnRequest(success=[operation])
    yield inner
    write = pb.RequestOp(request_put=pb.PutRequest(key=b"ay"))
    yield pb.TxnRequest(success=[write], failure=[pb.RequestOp(request_txn=inner)])


@pytest.mark.parametrize(
    ("request_type", "options", "allowed"),
    [
        (pb.RangeRequest, {}, READABLE),
        (pb.RangeRequest, {"serializable": True, "limit": 1, "keys_only": True}, READABLE),
        (pb.RangeRequest, {"count_only": True, "revision": 1}, READABLE),
        (pb.Compare, {}, READABLE),
        (pb.DeleteRangeRequest, {}, WRITABLE),
        (pb.DeleteRangeRequest, {"prev_kv": True}, READABLE & WRITABLE),
        (pb.PutRequest, {"value": b"v"}, WRITABLE),
        (pb.PutRequest, {"prev_kv": True}, READABLE & WRITABLE),
    ],
)
def test_request_needs_its_whole_range(request_type: Any, options: dict[str, Any], allowed: set[bytes]) -> None:
    async def scenario() -> None:
        async with serving() as server:
            calls = []
            for key, end in product(KEYS, [b""]) if request_type is pb.PutRequest else RANGES:
                request = request_type(key=key, **options, **({"range_end": end} if end else {}))
                expected = keys_in(key, end) <= allowed
                calls += [(server.start(each), expected, each) for each in in_transactions(request)]
                if request_type is pb.RangeRequest:
                    calls.append((server.start(request, RANGE_STREAM_PATH), expected, request))
            for call, expected, request in calls:
                assert await is_allowed(call) == expected, (call.path, request)

    on_simulated_loop(scenario)


def test_watch_needs_its_whole_range_for_as_long_as_it_runs() -> None:
    async def scenario() -> None:
        async with serving() as server:
            requests = [pb.WatchCreateRequest(key=key, range_end=end) for key, end in RANGES]
            calls = [server.start(pb.WatchRequest(create_request=request), WATCH_PATH) for request in requests]
            for readable in (READABLE, READABLE - keys_in(b"b", b"c")):
                if readable != READABLE:
                    await server.as_root(pb.AuthUserRevokeRoleRequest(name="ann", role="b"))
                await server.as_root(*[pb.PutRequest(key=key) for key in KEYS])
                await asyncio.sleep(0.1)
                for bounds, call in zip(RANGES, calls, strict=True):
                    seen = {event.kv.key for response in call.take(pb.WatchResponse) for event in response.events}
                    assert seen == (keys_in(*bounds) if keys_in(*bounds) <= readable else set()), bounds

    on_simulated_loop(scenario)


def test_range_stream_ends_when_a_part_of_its_range_is_revoked() -> None:
    async def scenario() -> None:
        async with serving() as server:
            calls = [server.start(pb.RangeRequest(key=key, range_end=end), RANGE_STREAM_PATH) for key, end in RANGES]
            for call in calls:
                call.unsent = 1 << 30  # The stream starts, and then waits for its client.
            await asyncio.sleep(0.1)
            await server.as_root(pb.AuthUserRevokeRoleRequest(name="ann", role="b"))
            for bounds, call in zip(RANGES, calls, strict=True):
                call.read_all()
                assert await is_allowed(call) == (keys_in(*bounds) <= READABLE - keys_in(b"b", b"c")), bounds

    on_simulated_loop(scenario)


def test_lease_request_needs_all_attached_keys() -> None:
    async def scenario() -> None:
        async with serving() as server:
            for lease, keys in enumerate(combinations(BOUNDS[:5], 3), 1):
                await server.as_root(pb.LeaseGrantRequest(ID=lease, TTL=60))
                for count, key in enumerate(keys, 1):  # An earlier verdict must not outlive the next key.
                    await server.as_root(pb.PutRequest(key=key, lease=lease))
                    call = server.start(pb.LeaseKeepAliveRequest(ID=lease), "/etcdserverpb.Lease/LeaseKeepAlive")
                    assert await is_allowed(call) == ({*keys[:count]} <= WRITABLE), keys
                for read in (pb.LeaseTimeToLiveRequest(ID=lease, keys=True), pb.LeaseLeasesRequest()):
                    assert await is_allowed(server.start(read)) == ({*keys} <= READABLE), (keys, read)
                for write in (*in_transactions(pb.PutRequest(key=b"ax", lease=lease)), pb.LeaseRevokeRequest(ID=lease)):
                    assert await is_allowed(server.start(write)) == ({*keys} <= WRITABLE), (keys, write)
                await server.as_root(pb.DeleteRangeRequest(key=b"\0", range_end=b"\0"))

    on_simulated_loop(scenario)


def test_denied_put_does_not_affect_the_rest_of_its_batch() -> None:
    async def scenario() -> None:
        async with serving() as server:
            for keys in product((b"a", b"b"), repeat=4):
                revision = server.store.revision
                for key, call in [(key, server.start(pb.PutRequest(key=key, value=b"v"))) for key in keys]:
                    assert await is_allowed(call) == (key in WRITABLE), keys
                    revision += key in WRITABLE
                    assert all(response.header.revision == revision for response in call.take(pb.PutResponse))
                assert server.store.revision == revision

    on_simulated_loop(scenario)
