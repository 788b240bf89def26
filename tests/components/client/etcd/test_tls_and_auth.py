"""Tests for `EtcdClient` with TLS and with etcd user authentication."""

from __future__ import annotations

import asyncio
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest
import uvloop

import quorate
from quorate.client.etcd.client import EtcdClient, NotExecuted
from quorate.common.security.tls_context import default_context
from quorate.net.port_reservation import PortReservation
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import LeaseGrantRequest, PutRequest, RangeRequest, WatchCreateRequest
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import Cluster
from tests.support.etcd.servers import Etcd, EtcdApiCluster, Quorate, environment, require_etcd
from tests.support.event_loops import LoopFactory, run
from tests.support.fixtures.client_servers import etcd_34, etcd_35
from tests.support.marks import integration
from tests.support.net.certificates import Certificates

TIMEOUT_S = scaled(30)
ETCD_VERSIONS = integration("etcd-3.5", "etcd-3.4")


def etcd_executable(version: str) -> str:
    """Return the etcd server executable for `version`."""
    return str(etcd_35() if version == "etcd-3.5" else etcd_34())


# --- TLS ---------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("certificates"))


@pytest.fixture(scope="module", params=["quorate", *ETCD_VERSIONS])
def secure_address(
    request: pytest.FixtureRequest, certificates: Certificates, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[str]:
    """Start a server that requires client certificates, and yield its address."""
    directory = tmp_path_factory.mktemp(request.param)
    files = {"cert": "server.pem", "key": "server.key", "client_ca": "ours.pem"}
    if request.param == "quorate":
        tls: Any = {name: str(certificates.path(file)) for name, file in files.items()}
        cluster = Cluster(directory, 1, {"tls": tls}, services=["etcd"])
        try:
            cluster.start()
            yield str(cluster.nodes[0].config.listen["etcd"])
        finally:
            cluster.close()
        return
    ports = PortReservation()
    plain, secure = ports.take(2)
    options = [
        "--listen-client-urls", f"http://127.0.0.1:{plain},https://127.0.0.1:{secure}", "--client-cert-auth",
        "--cert-file", str(certificates.path("server.pem")), "--key-file", str(certificates.path("server.key")),
        "--trusted-ca-file", str(certificates.path("ours.pem")),
    ]  # fmt: skip
    with Etcd(directory, program=etcd_executable(request.param), options=options, first_client_port=plain):
        yield f"127.0.0.1:{secure}"
    ports.release()


def client_context(certificates: Certificates, authority: str, client: str | None) -> ssl.SSLContext:
    ssl_context = default_context(ca=certificates.path(f"{authority}.pem"))
    if client is not None:
        ssl_context.load_cert_chain(certificates.path(f"{client}.pem"), certificates.path(f"{client}.key"))
    return ssl_context


@pytest.mark.integration
@pytest.mark.parametrize("build", [asyncio.SelectorEventLoop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_calls_and_watches_over_tls(secure_address: str, certificates: Certificates, build: LoopFactory) -> None:
    async def main() -> None:
        tls = client_context(certificates, "ours", "client-of-ours")
        async with EtcdClient([secure_address], Random(1), tls=tls) as client:
            watch = client.watch(WatchCreateRequest(key=b"tls"))
            assert (await anext(watch)).created
            await client.put(PutRequest(key=b"tls", value=bytes(500_000)))
            assert (await anext(watch)).events[0].kv.value == bytes(500_000)

    run(build, main())


@pytest.mark.integration
def test_timeout_error_reports_untrusted_certificate(secure_address: str, certificates: Certificates) -> None:
    async def main() -> None:
        tls = client_context(certificates, "theirs", "client-of-ours")
        async with EtcdClient([secure_address], Random(1), timeout_s=0.3, tls=tls) as client:
            with pytest.raises(NotExecuted, match="certificate verify failed"):
                await client.range(RangeRequest(key=b"tls"))

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


def test_client_accepts_tls_files_or_ssl_context(secure_address: str, certificates: Certificates) -> None:
    ca, cert, key = map(certificates.path, ("ours.pem", "client-of-ours.pem", "client-of-ours.key"))
    with quorate.Client(f"https://{secure_address}", ca=ca, cert=cert, key=key) as client:
        client.put("tls", "by files")
    with quorate.Client(secure_address, tls=client_context(certificates, "ours", "client-of-ours")) as client:
        assert client.get("tls") is not None


# --- users -------------------------------------------------------------------------------------------


class AuthServer:
    """A server whose users are managed with etcdctl."""

    def __init__(self, cluster: EtcdApiCluster, etcdctl: str) -> None:
        self.endpoints = cluster.endpoints
        self._etcdctl = etcdctl

    async def command(self, *arguments: str) -> None:
        command = [self._etcdctl, "--endpoints", ",".join(self.endpoints), *arguments]
        await asyncio.to_thread(
            subprocess.run, command, env=environment(), check=True, capture_output=True, timeout=scaled(30)
        )

    async def enable_auth(self) -> None:
        await self.command("user", "add", "root:secret")
        await self.command("user", "grant-role", "root", "root")
        await self.command("auth", "enable")

    async def invalidate_tokens(self) -> None:
        await self.command("--user", "root:secret", "auth", "disable")
        await self.command("auth", "enable")


@pytest.fixture(params=["quorate", *ETCD_VERSIONS])
def auth_server(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[AuthServer]:
    if request.param == "quorate":
        require_etcd("etcdctl")
        with Quorate(tmp_path, settings={"etcd": {"bcrypt_cost": 4}}) as quorate:
            yield AuthServer(quorate, "etcdctl")
        return
    server = etcd_executable(request.param)
    with Etcd(tmp_path, program=server, options=["--bcrypt-cost", "4"]) as etcd:
        yield AuthServer(etcd, str(Path(server).with_name("etcdctl")) if "/" in server else "etcdctl")


@pytest.mark.integration
def test_client_reauthenticates_after_auth_changes(auth_server: AuthServer) -> None:
    async def main() -> None:
        async with EtcdClient(auth_server.endpoints, Random(1), user="root", password="secret") as client:
            first = await client.put(PutRequest(key=b"k", value=b"before there are users"))
            await auth_server.enable_auth()
            await asyncio.gather(*(client.put(PutRequest(key=b"k", value=b"%d" % number)) for number in range(10)))
            # Any change to the users invalidates all auth tokens.
            await auth_server.command("--user", "root:secret", "user", "add", "ann:secret")
            watch = client.watch(WatchCreateRequest(key=b"k", start_revision=first.header.revision))
            seen = 0
            async for response in watch:
                assert not response.canceled, response.cancel_reason
                seen += len(response.events)
                if seen == 11:
                    break
            await auth_server.command("--user", "root:secret", "user", "add", "bob:secret")
            lease = await client.lease_grant(LeaseGrantRequest(TTL=60))
            assert (await client.keep_alive(lease.ID)).TTL == 60

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


@pytest.mark.integration
def test_invalid_token_is_renewed_for_calls_and_watches(auth_server: AuthServer) -> None:
    async def main() -> None:
        await auth_server.enable_auth()
        async with EtcdClient(auth_server.endpoints, Random(1), user="root", password="secret") as client:
            await client.put(PutRequest(key=b"k", value=b"1"))
            await auth_server.invalidate_tokens()
            watch = client.watch(WatchCreateRequest(key=b"k"))
            response = await anext(watch)
            assert (response.created, response.canceled) == (True, False)
            await auth_server.invalidate_tokens()
            await client.put(PutRequest(key=b"k", value=b"2"))
            assert (await anext(watch)).events[0].kv.value == b"2"

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


@pytest.mark.integration
def test_client_reads_credentials_from_url(auth_server: AuthServer) -> None:
    asyncio.run(auth_server.enable_auth())
    (endpoint,) = auth_server.endpoints
    with quorate.Client(f"http://root:secret@{endpoint}") as client, client.lock("guarded") as lock:
        assert lock.held
    with quorate.Client(endpoint) as anonymous, pytest.raises(quorate.Refused, match="user name is empty"):
        anonymous.put("k", 1)


@pytest.mark.integration
def test_unauthorized_calls_and_watches_fail_immediately(auth_server: AuthServer) -> None:
    async def put_error(user: str, password: str) -> EtcdError | None:
        async with EtcdClient(auth_server.endpoints, Random(1), user=user, password=password) as client:
            (rejection,) = [response async for response in client.watch(WatchCreateRequest(key=b"k"))]
            assert rejection.canceled
            with pytest.raises(NotExecuted) as raised:
                await client.put(PutRequest(key=b"k", value=b"1"))
            return raised.value.error

    async def main() -> None:
        await auth_server.enable_auth()
        await auth_server.command("--user", "root:secret", "user", "add", "ann:secret")
        assert await put_error("ann", "secret") is EtcdError.PERMISSION_DENIED
        assert await put_error("ann", "wrong") is EtcdError.AUTH_FAILED
        assert await put_error("", "") is EtcdError.NO_USER

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))
