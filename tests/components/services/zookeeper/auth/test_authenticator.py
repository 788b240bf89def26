"""Tests of the authentication of ZooKeeper connections."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import JuteReader, pack_buffer
from quorate.net.wire.zookeeper.protocol import AuthPacket, Op
from quorate.services.zookeeper.auth.authenticator import AuthPolicy
from quorate.services.zookeeper.config import ZooKeeperConfig
from tests.support.console import show_and_delete
from tests.support.zookeeper.frontend_cluster import FakeEnsemble, on_simulated_loop
from tests.support.zookeeper.raw_client import RawClient, sasl_response

SUPER_DIGEST = "super:D/InIHSb7yEEbrWz8b9l71RjZJU="
"""The digest of `super:test`."""
PASSWORDS = {"bob": "bob-password"}
ADDRESS = (b"ip", b"127.0.0.1")
REQUIRES_AUTH = ErrorCode.SESSION_CLOSED_REQUIRE_SASL_AUTH


@asynccontextmanager
async def connect(**settings: Any) -> AsyncIterator[tuple[FakeEnsemble, RawClient]]:
    async with FakeEnsemble() as cluster:
        node = cluster.nodes[1]
        node.frontend.context.auth_policy = AuthPolicy(ZooKeeperConfig(**settings), PASSWORDS.get, node.group.random)
        yield cluster, await RawClient.open(cluster.endpoints[0])


async def who_am_i(raw: RawClient) -> list[tuple[bytes, bytes]]:
    reader = JuteReader((await raw.call(1, Op.WHO_AM_I))[1])
    return [(reader.string("scheme"), reader.string("user")) for _ in range(reader.int32("count"))]


def test_only_the_right_password_gives_the_superuser() -> None:
    async def scenario() -> None:
        async with connect(super_digest=SUPER_DIGEST) as (_, raw):
            for packet in (AuthPacket(b"ip", b"10.0.0.1"), AuthPacket(b"digest", b"super:wrong")):
                raw.send(-4, Op.AUTH, packet.encode())
                assert await raw.reply() == (-4, 0, 0, b"")
            assert await who_am_i(raw) == [ADDRESS, (b"digest", b"super")]
            await raw.call(-4, Op.AUTH, AuthPacket(b"digest", b"super:test").encode())
            assert (b"super", b"") in await who_am_i(raw)

    on_simulated_loop(scenario)


@pytest.mark.parametrize("scheme", [b"world", b"auth", b"super", b"sasl", b"x509", b"unknown", b""])
def test_rejected_auth_packet_closes_the_connection_before_the_next_request(scheme: bytes) -> None:
    async def scenario() -> None:
        async with connect() as (cluster, raw):
            raw.cork()
            raw.send(-4, Op.AUTH, AuthPacket(scheme, b"").encode())
            raw.send_create(1, b"/a")
            raw.uncork()
            assert await raw.reply() == (-4, 0, ErrorCode.AUTH_FAILED, b"")
            assert await raw.reader.read() == b""
            assert cluster.nodes[1].store.tree.get(b"/a") is None

    on_simulated_loop(scenario)


@pytest.mark.parametrize("superuser", ["sasl:bob", "sasl:admin", "x509:bob"])
def test_sasl_user_is_the_authenticated_name_and_not_the_authzid(superuser: str) -> None:
    async def scenario() -> None:
        async with connect(superusers=(superuser,)) as (_, raw):
            code, body = await raw.call(2, Op.SASL, await sasl_response(raw, authzid="admin"))
            assert code == 0 and body[4:].startswith(b"rspauth=")
            assert await who_am_i(raw) == [ADDRESS, *[(b"super", b"")] * (superuser == "sasl:bob"), (b"sasl", b"bob")]

    on_simulated_loop(scenario)


@pytest.mark.parametrize(
    "changes",
    [
        {"password": "wrong"},
        {"user": "nobody", "password": ""},
        {"nonce": "of another exchange"},
        {"nc": "00000002"},
        {"qop": "auth-conf"},
        {"uri": "imap/zk-sasl-md5"},
        {"realm": "other"},
        {"cnonce": "x" * 4096},
        {"cnonce": '"'},
    ],
)
def test_invalid_sasl_response_gets_auth_failed(changes: dict[str, str]) -> None:
    async def scenario() -> None:
        async with connect() as (_, raw):
            reply = await raw.call(2, Op.SASL, await sasl_response(raw, **changes))
            assert reply == (ErrorCode.AUTH_FAILED, pack_buffer(None))
            assert await raw.is_closed()

    on_simulated_loop(scenario)


@pytest.mark.parametrize(("required", "code"), [((), ErrorCode.AUTH_FAILED), (("sasl",), REQUIRES_AUTH)])
def test_other_sasl_mechanism_gets_an_error(required: tuple[str, ...], code: int) -> None:
    async def scenario() -> None:
        async with connect(require_authentication=required) as (_, raw):
            assert (await raw.call(1, Op.SASL, pack_buffer(b"\0bob\0bob-password")))[0] == code

    on_simulated_loop(scenario)


@pytest.mark.parametrize("op", [Op.GET_DATA, Op.CREATE, Op.PING, Op.WHO_AM_I])
def test_request_without_a_required_scheme_closes_the_connection(op: Op) -> None:
    async def scenario() -> None:
        async with connect(require_authentication=("sasl", "x509")) as (_, raw):
            assert (await raw.call(-4, Op.AUTH, AuthPacket(b"digest", b"bob:any").encode()))[0] == 0
            await sasl_response(raw)  # The response is never sent.
            assert await raw.call(1, op, pack_buffer(b"/") + b"\0") == (REQUIRES_AUTH, b"")
            assert await raw.is_closed()

    on_simulated_loop(scenario)


def test_requests_that_follow_a_required_authentication_are_served() -> None:
    async def scenario() -> None:
        async with connect(require_authentication=("sasl",)) as (cluster, raw):
            response = await sasl_response(raw)
            frame = pack_buffer((2).to_bytes(4, "big") + int(Op.SASL).to_bytes(4, "big") + response)
            for part in (frame[:3], frame[3:10], frame[10:20]):
                raw.send_bytes(part)
                assert await raw.is_silent(0.01)
            raw.cork()
            raw.send_bytes(frame[20:])
            raw.send_create(3, b"/a")
            raw.send_get(4, b"/a")
            raw.uncork()
            assert [(await raw.reply())[::2] for _ in range(3)] == [(2, 0), (3, 0), (4, 0)]
            assert await show_and_delete(cluster.nodes[1].frontend.data_browser(), b"/a") is None

    on_simulated_loop(scenario)


def test_client_without_a_required_scheme_cannot_keep_its_session_alive() -> None:
    async def scenario() -> None:
        async with connect(require_authentication=("sasl",)) as (cluster, raw):
            for _ in range(2 * raw.timeout_ms // 1000):
                raw.send(-4, Op.AUTH, AuthPacket(b"ip", b"").encode())
                if await raw.is_closed(1):
                    break
            assert raw.session not in cluster.nodes[1].store.sessions

    on_simulated_loop(scenario)
