"""Tests gRPC, H2PING, TLS and UDP checks against grpcio and hostile targets, and the validation of their bodies."""

from __future__ import annotations

import asyncio
import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import Any
from unittest.mock import AsyncMock

import grpc
import pytest
import uvloop
from google.protobuf.wrappers_pb2 import Int32Value, StringValue

from quorate.common.security.ca import CertificateAuthority
from quorate.common.security.outbound_policy import OutboundPolicy
from quorate.net.http2 import frames
from quorate.net.http2.headers import encode_headers
from quorate.services.consul.agent.prober import _probe_of
from quorate.services.consul.agent.probes import Outcome, _tls_context, run_probe
from quorate.services.consul.agent.resolver import Resolver
from quorate.services.consul.api.body import decode_body
from quorate.services.consul.api.discovery.definitions import CheckRegistrationBody
from quorate.services.consul.config import ConsulConfig
from tests.support.consul_cluster import ConsulCluster
from tests.support.event_loops import port_of

STATUSES = {"": 1, "a/" + "ü" * 100: 1, "stopped": 2, "starting": 0}


async def send_probe(timeout_s: float = 30, **fields: Any) -> Outcome:
    body = decode_body(json.dumps({"Name": "c", "Interval": "1s", **fields}).encode(), CheckRegistrationBody)
    resolver = Resolver(lambda: OutboundPolicy(allow_list=("127.0.0.1",), allow_list_setting="the list"))
    outcome = await run_probe(_probe_of(body.to_row("node").definition), timeout_s, resolver, AsyncMock())
    assert outcome is not None
    return outcome


def probe(**fields: Any) -> Outcome:
    return uvloop.run(send_probe(**fields))


def check_health(request: bytes, context: grpc.ServicerContext) -> bytes:
    """Serve grpc.health.v1, whose messages have the same encoding as these wrappers."""
    if (name := StringValue.FromString(request).value) not in STATUSES:
        context.abort(grpc.StatusCode.NOT_FOUND, "unknown service")
    return Int32Value(value=STATUSES[name]).SerializeToString()


@pytest.fixture(scope="module")
def addresses(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, str]]:
    """Yield the plain and the TLS address of a grpcio server, which has a trusted certificate for `web.test`."""
    directory = tmp_path_factory.mktemp("tls")
    path = CertificateAuthority.create(directory, "lab", 1).issue("node", "0", ["web.test"], 1)
    credentials = grpc.ssl_server_credentials([(path.with_suffix(".key").read_bytes(), path.read_bytes())])
    with ThreadPoolExecutor(1) as pool, pytest.MonkeyPatch.context() as patch:
        patch.setenv("SSL_CERT_FILE", str(directory / "ca.pem"))
        _tls_context.cache_clear()
        methods: Any = {"Check": grpc.unary_unary_rpc_method_handler(check_health)}
        server = grpc.server(pool, [grpc.method_handlers_generic_handler("grpc.health.v1.Health", methods)])
        plain, secure = server.add_insecure_port("127.0.0.1:0"), server.add_secure_port("127.0.0.1:0", credentials)
        server.start()
        yield f"127.0.0.1:{plain}", f"127.0.0.1:{secure}"
        server.stop(0).wait()
    _tls_context.cache_clear()


def test_grpc_check_passes_only_while_serving(addresses: tuple[str, str]) -> None:
    plain = addresses[0]
    for target in (plain, f"{plain}/", f"{plain}/a/{'ü' * 100}"):
        assert probe(GRPC=target) == ("passing", f"gRPC check {target}: success")
    for target, status in ((f"{plain}/stopped", "NOT_SERVING"), (f"{plain}/starting", "UNKNOWN")):
        assert probe(GRPC=target) == ("critical", f"gRPC {target} serving status: {status}")
    assert probe(GRPC=f"{plain}/other") == ("critical", "rpc error: code = NotFound desc = unknown service")
    assert "invalid service name" in probe(GRPC=f"{plain}/\r\nFLUSHALL\r\n").output
    assert probe(GRPC=addresses[1]).status == "critical"


@pytest.mark.parametrize("kind", ["GRPC", "H2PING", "TCP"])
def test_tls_verifies_the_target(addresses: tuple[str, str], kind: str) -> None:
    assert probe(**{kind: addresses[0], f"{kind}UseTLS": False}).status == "passing"
    fields = {kind: addresses[1], f"{kind}UseTLS": None if kind == "H2PING" else True}  # H2PING defaults to TLS.
    assert "certificate verify failed" in probe(**fields, TLSServerName="other.test").output
    assert probe(**fields, TLSServerName="web.test").status == "passing"
    assert probe(**fields, TLSServerName="other.test", TLSSkipVerify=True).status == "passing"


def frame(kind: int, flags: int, payload: bytes, stream_id: int = 1) -> bytes:
    return frames.FRAME_HEADER.pack(len(payload) << 8 | kind, flags, stream_id) + payload


SETTINGS = frame(frames.SETTINGS, 0, b"", 0)
HEAD = SETTINGS + frame(frames.HEADERS, frames.END_HEADERS, encode_headers([(":status", "200")]))
OK = frame(frames.HEADERS, frames.END_HEADERS | frames.END_STREAM, encode_headers([("grpc-status", "0")]))
HOSTILE_RESPONSES = {
    "invalid HTTP/2": b"HTTP/1.1 400 Bad Request\r\n\r\n",
    "more than 32768 bytes": SETTINGS + frames.ping(b"12345678") * 3000,
    "ResourceExhausted": HEAD + frame(frames.DATA, 0, b"\0\xff\xff\xff\xff"),
    "compressed flag": HEAD + frame(frames.DATA, 0, b"\1\0\0\0\0"),
    "no trailers": HEAD + frame(frames.DATA, frames.END_STREAM, b"\0\0\0\0\2\x08\1"),
    "exactly one message": HEAD + OK,
    "was reset": HEAD + frame(frames.RST_STREAM, 0, b"\0\0\0\x63"),
    "closed the connection": HEAD,
}


@pytest.mark.parametrize("problem", HOSTILE_RESPONSES)
def test_hostile_grpc_target_is_critical(problem: str) -> None:
    async def main() -> Outcome:
        done = asyncio.Event()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(writer), suppress(ConnectionError):
                writer.write(HOSTILE_RESPONSES[problem])
                writer.write_eof()
                await reader.read()
            done.set()

        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            outcome = await send_probe(GRPC=f"127.0.0.1:{port_of(server)}")
            await done.wait()
            return outcome

    outcome = uvloop.run(main())
    assert outcome.status == "critical" and problem in outcome.output


def test_udp_check_fails_only_for_a_closed_port() -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{server.getsockname()[1]}"
        assert probe(UDP=address, timeout_s=0.05) == ("passing", f"UDP connect {address}: Success")
        assert server.recv(1) == b""
    assert probe(UDP=address) == ("critical", f"dial udp {address}: connection refused")


@pytest.mark.parametrize("kind", ["GRPC", "H2PING", "UDP"])
def test_probes_obey_the_outbound_policy(kind: str) -> None:
    assert "the list" in probe(**{kind: "192.0.2.1:80"}).output


def test_invalid_checks_are_refused_and_the_catalog_shows_definitions() -> None:
    cluster = ConsulCluster(settings=ConsulConfig(check_allow_list=("web",)), node_count=1)
    invalid: dict[str, dict[str, Any]] = {
        "Interval must be > 0": {"GRPC": "web:1"},
        "consul.check_allow_list": {"GRPC": "db:1/web", "Interval": "1s"},
        "Interval cannot be set for Alias": {"AliasNode": "n", "TCP": "web:1", "Interval": "1s"},
        "TTL must be not be set": {"AliasService": "db", "TTL": "1s"},
        "can't be higher": {"TCP": "web:1", "Interval": "1s", "FailuresBeforeWarning": 2},
    }
    for error, fields in invalid.items():
        reply = cluster.put("/v1/agent/check/register", {"Name": "c", **fields})
        assert reply.status == 400 and error in reply.text
    for kind, definition in {"grpc": {"GRPC": "db:1/a", "GRPCUseTLS": True}, "alias": {"AliasNode": "m"}}.items():
        body = {"Node": "n", "Address": "10.0.0.9", "Check": {"Name": "c", "Definition": definition}}
        cluster.put("/v1/catalog/register", body)
        (check,) = cluster.get("/v1/health/node/n").json
        assert (check["Type"], check["Definition"]) == (kind, definition)


@pytest.mark.integration
def test_checks_do_not_import_protobuf() -> None:
    code = "import sys, quorate.services.consul.agent.check_runner; sys.exit('google.protobuf' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
