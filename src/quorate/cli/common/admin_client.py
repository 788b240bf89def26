"""HTTP client for a node's admin API (status, membership, changes, backups), which it can find from a client port.

The admin listener uses HTTP/1.1. A user can also give a client port, from which `discover_admin_address` finds the
admin address. It uses ZooKeeper's four-letter word `conf`, or a gRPC method that Quorate adds to the etcd API.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import errno
import ssl
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import h11
import msgspec

from quorate.cli.common.credentials import Credentials
from quorate.common.docs_links import docs_link
from quorate.common.security.ip_addresses import is_loopback
from quorate.common.security.local_token import LOCAL_TOKEN_FILE, read_local_token
from quorate.common.security.principal import principal_of
from quorate.net.http1.client import EmptyResponseError, HttpConnection, ServerBusyError
from quorate.net.http1.cluster_check import WrongClusterError
from quorate.net.wire.admin import (
    MAX_SCHEMA_CHECK_BYTES,
    ChangeResponse,
    Diagnostics,
    MemberList,
    NodeStatus,
    SchemaCheck,
    ServiceList,
    ServiceStatus,
    ShardList,
)
from quorate.node.config.address import WILDCARD_HOSTS, Address, parse_address
from quorate.objects.protocol.task_info import TaskPage
from quorate.services.etcd.common.config import ADMIN_METHOD

MAX_RESPONSE_BYTES = 8 << 20
RENEWAL_ADVICE = (
    f"check the clocks, and install a valid certificate or CA ({docs_link('operations/tls.md#renew-a-certificate')})"
)
_VALIDITY_CODES = (9, 10)
"""OpenSSL's codes for a certificate that is not valid yet, and for one that has expired."""
_UNKNOWN_CA_CODES = (18, 19, 20)
"""OpenSSL's codes for a certificate that is self-signed or signed by an untrusted CA."""
_HOST_MISMATCH_CODES = (62, 64)
"""OpenSSL's codes for a certificate that names another host or IP address."""
_PLAINTEXT_REPLY_REASONS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")
"""OpenSSL's error reasons for a reply that is not a TLS record. Which one is reported depends on the OpenSSL
version.
"""
MAX_BACKUP_PAUSE_S = 900.0
"""Longer than the time that a node allows for writing its snapshots."""
MAX_ERROR_BODY_BYTES = 1000
"""The number of bytes kept from a failed backup response, for the error message."""


@dataclass(frozen=True, slots=True)
class Endpoints:
    """The addresses at which a CLI command first contacts the cluster, and its credentials for the admin API."""

    addresses: tuple[Address, ...]
    credentials: Credentials


class DiscoveredAddress(Address):
    """An admin address that a node has reported. Requests and tokens go there only if it leads to the same cluster."""

    cluster_id: str

    @classmethod
    def parse(cls, text: str, known_address: Address, cluster_id: str | None) -> DiscoveredAddress:
        """Parse `host:port`, and replace a wildcard host with that of `known_address`. Raises `ValueError`."""
        host, port = parse_address(text)
        address = cls(known_address.host if host in WILDCARD_HOSTS else host, port)
        address.cluster_id = cluster_id or ""
        return address


class StatusResponse(msgspec.Struct, frozen=True):
    """A node's status as the CLI fetched it from the admin API, both as a typed object and as raw JSON."""

    status: NodeStatus
    raw: dict[str, Any]


class _Refusal(msgspec.Struct, frozen=True):
    """The part of a response with status 401 that a node without admin credentials adds for its own machine."""

    token_file: str


class AdminRequestError(Exception):
    """An admin request did not produce a usable response.

    The message gives the reason, but not the address.
    """


class UnreachableError(AdminRequestError):
    """The address timed out or has no route. Unlike a refused connection, this may be a network partition."""


class NoTlsError(AdminRequestError):
    """The server responded to a TLS handshake in plaintext."""


class AccessDeniedError(AdminRequestError):
    """The node rejected a request as unauthenticated or not permitted, and changed nothing.

    The message tells the user how to fix this.
    """


class InvalidRequestError(AdminRequestError):
    """The node rejected the content of a request, and changed nothing."""


class ChangeOutcomeUnknownError(Exception):
    """A change request may have reached the node, but it is unknown whether the change was made."""


async def fetch_status(address: Address, credentials: Credentials, timeout_s: float) -> StatusResponse:
    """Fetch `GET /status` from an admin listener, or raise `AdminRequestError`."""
    body = await _get(address, credentials, "/status", timeout_s)
    return StatusResponse(_decode(body, NodeStatus), _decode(body, dict[str, Any]))


async def fetch_members(address: Address, credentials: Credentials, timeout_s: float) -> MemberList:
    """Fetch `GET /members` from an admin listener, or raise `AdminRequestError`."""
    return _decode(await _get(address, credentials, "/members", timeout_s), MemberList)


async def fetch_services(address: Address, credentials: Credentials, timeout_s: float) -> dict[str, ServiceStatus]:
    """Fetch `GET /services` from an admin listener and return the services by name, or raise `AdminRequestError`."""
    listing = _decode(await _get(address, credentials, "/services", timeout_s), ServiceList)
    return {service.name: service for service in listing.services}


async def fetch_shards(address: Address, credentials: Credentials, timeout_s: float) -> ShardList:
    """Fetch `GET /shards` from an admin listener, or raise `AdminRequestError`."""
    return _decode(await _get(address, credentials, "/shards", timeout_s), ShardList)


async def fetch_tasks(
    address: Address, credentials: Credentials, query: Mapping[str, object], timeout_s: float
) -> TaskPage:
    """Fetch one page of `GET /tasks` from an admin listener, or raise `AdminRequestError`."""
    return _decode(await _get(address, credentials, f"/tasks?{urlencode(query)}", timeout_s), TaskPage)


async def fetch_diagnostics(
    address: Address, credentials: Credentials, timeout_s: float, on_connected: Callable[[], object]
) -> Diagnostics:
    """Fetch `GET /diagnostics`, or raise `AdminRequestError`. `on_connected` runs just before the request is sent."""
    return _decode(await _get(address, credentials, "/diagnostics", timeout_s, on_connected), Diagnostics)


async def request_schema_check(
    address: Address, credentials: Credentials, schema_json: str, timeout_s: float
) -> SchemaCheck:
    """Send `POST /schemas/check`, which changes nothing, or raise `AdminRequestError`."""
    body = msgspec.json.encode({"schema": schema_json})
    if len(body) > MAX_SCHEMA_CHECK_BYTES:
        raise AdminRequestError(f"its schema has {len(body):,} bytes, and the limit is {MAX_SCHEMA_CHECK_BYTES:,}")
    return await post_json(address, credentials, "/schemas/check", body, SchemaCheck, timeout_s)


async def post_json[T](
    address: Address, credentials: Credentials, path: str, body: bytes, response_type: type[T], timeout_s: float
) -> T:
    """Send a `POST` that is safe to repeat, and return its response, or raise `AdminRequestError`."""
    request = _http_request(address, credentials, "POST", path, body)
    return _decode(_successful_body(*await _with_timeout(request, timeout_s, credentials)), response_type)


async def request_change(
    address: Address, credentials: Credentials, path: str, body: Mapping[str, object], timeout_s: float
) -> ChangeResponse:
    """Send a change request to an admin listener with `POST`.

    Raises:
        AdminRequestError: The request failed, and the change was definitely not made.
        ChangeOutcomeUnknownError: The change may have been made. A dry run never raises this.
    """
    connected = False

    def on_connected() -> None:
        nonlocal connected
        connected = True

    request = _http_request(address, credentials, "POST", path, msgspec.json.encode(body), on_connected=on_connected)
    try:
        status, response = await _with_timeout(request, timeout_s, credentials)
    except AdminRequestError as error:
        if not connected or isinstance(error.__cause__, WrongClusterError):
            raise
        raise _unknown_outcome_error(body, ChangeOutcomeUnknownError(str(error))) from error
    _check_authorized(status, response)
    if status in (404, 405):
        raise AdminRequestError(f"HTTP status {status}: the server does not support {path}")
    if status not in (200, 400, 409, 503):
        raise _unknown_outcome_error(body, ChangeOutcomeUnknownError(f"unexpected HTTP status {status}"))
    try:
        result = _decode(response, ChangeResponse)
    except AdminRequestError as error:
        raise _unknown_outcome_error(body, ChangeOutcomeUnknownError(str(error))) from error
    if status == 503:
        raise _unknown_outcome_error(
            body, ChangeOutcomeUnknownError(result.problem or "no leader committed the change in time")
        )
    return result


def _unknown_outcome_error(body: Mapping[str, object], error: ChangeOutcomeUnknownError) -> Exception:
    """Return `error`, or an `AdminRequestError` for a dry run, which cannot have changed anything."""
    return AdminRequestError(str(error)) if body.get("dry_run") else error


async def fetch_backup(
    address: Address,
    credentials: Credentials,
    check_interval_s: float,
    on_data: Callable[[bytes], object],
    *,
    is_partial: bool = False,
) -> None:
    """Stream the body of `GET /backup` to `on_data`. The caller must check that the backup file is complete.

    A node sends nothing while a snapshot is being written, which takes minutes for a large store. After each
    `check_interval_s` of silence, the download therefore continues if the node still reports its status.

    Raises:
        AdminRequestError: The request failed, the node stopped responding, or it sent nothing for `MAX_BACKUP_PAUSE_S`.
    """
    loop = asyncio.get_running_loop()
    received_at_s = loop.time()

    def on_chunk(data: bytes) -> None:
        nonlocal received_at_s
        received_at_s = loop.time()
        on_data(data)

    request = _http_request(
        address, credentials, "GET", "/backup?partial=true" if is_partial else "/backup", on_data=on_chunk
    )
    download = asyncio.create_task(_translate_errors(request, credentials))
    try:
        while not (await asyncio.wait([download], timeout=check_interval_s))[0]:
            if (pause_s := loop.time() - received_at_s) >= MAX_BACKUP_PAUSE_S:
                raise AdminRequestError(f"no data received for {pause_s:.0f} s")
            if pause_s >= check_interval_s:
                await fetch_status(address, credentials, check_interval_s)
    finally:
        download.cancel()
    status, error_body = download.result()
    _check_authorized(status, error_body)
    if status != 200:
        if problem := _problem_in(error_body):
            raise AdminRequestError(problem)
        reason = error_body[:MAX_ERROR_BODY_BYTES].decode("utf-8", "replace").strip()
        raise AdminRequestError(f"unexpected HTTP status {status}{f' ({reason})' if reason else ''}")


def _check_authorized(status: int, response: bytes) -> None:
    """Raise `AccessDeniedError` if the HTTP status means that the caller is not allowed to make the request."""
    if status == 401:
        if LOCAL_TOKEN_FILE.encode() in response and (problem := _problem_in(response)):
            raise AccessDeniedError(problem)
        raise AccessDeniedError(
            "authentication failed. Pass the credentials of an operator or observer (not a client) with "
            "--token-file, or with --cert, --key and --ca. For a cluster started by `quorate up`, run this command "
            "in the directory where it was started"
        )
    if status in (403, 415, 421):
        reason = _problem_in(response)
        hint = " (pass other credentials with --token-file, or with --cert and --key)" if status == 403 else ""
        raise AccessDeniedError(f"{reason or f'HTTP status {status}'}{hint}")


def _problem_in(response: bytes) -> str | None:
    """Return the reason that an error response gives, if any."""
    try:
        return msgspec.json.decode(response, type=ChangeResponse).problem
    except msgspec.DecodeError:
        return None


async def discover_admin_address(client_address: Address, credentials: Credentials, timeout_s: float) -> Address:
    """Return the admin address of the node that serves a client port, or raise `AdminRequestError`."""
    for query in (_query_zookeeper_port, _query_etcd_port):
        with contextlib.suppress(AdminRequestError):
            admin, cluster_id = await _with_timeout(query(client_address, credentials), timeout_s, credentials)
            if admin:
                break
    else:
        raise AdminRequestError("not an admin listener or client port of a Quorate node")
    try:
        return DiscoveredAddress.parse(admin, client_address, cluster_id)
    except ValueError as error:
        raise AdminRequestError(f"the node reported an invalid admin address: {error}") from error


async def _query_zookeeper_port(address: Address, credentials: Credentials) -> tuple[str, str]:
    """Return the admin address and the cluster ID from the output of `conf`. A missing value is empty."""
    text = (await _send_four_letter_word(address, credentials, b"conf")).decode("utf-8", "replace")
    settings = dict(line.split("=", 1) for line in text.splitlines() if "=" in line)
    return settings.get("adminEndpoint", ""), settings.get("clusterId", "")


def _query_etcd_port(address: Address, credentials: Credentials) -> Awaitable[tuple[str, str]]:
    """Return the admin address and the cluster ID that an etcd port reports, or raise `AdminRequestError`."""
    # HTTP/2 is slow to import and rarely needed here. That must not use up the query's timeout.
    from quorate.net.grpc.client.channel import Channel
    from quorate.net.grpc.status import GrpcError

    if credentials.tls is not None:
        credentials.tls.set_alpn_protocols(["h2"])

    async def query() -> tuple[str, str]:
        channel = Channel(*address, credentials.tls)
        try:
            await channel.connect()
            admin, _, cluster_id = (await channel.unary(ADMIN_METHOD, b"")).decode("utf-8", "replace").partition(" ")
            return admin, cluster_id
        except GrpcError as error:
            raise AdminRequestError(str(error)) from error
        finally:
            await channel.close()

    return query()


ANONYMOUS = Credentials()


def _decode[T](body: bytes, response_type: type[T]) -> T:
    try:
        return msgspec.json.decode(body, type=response_type)
    except (msgspec.DecodeError, RecursionError) as error:
        raise AdminRequestError(f"the response is not from a Quorate admin listener ({error})") from error


async def _get(
    address: Address,
    credentials: Credentials,
    path: str,
    timeout_s: float,
    on_connected: Callable[[], object] = lambda: None,
) -> bytes:
    request = _http_request(address, credentials, "GET", path, on_connected=on_connected)
    return _successful_body(*await _with_timeout(request, timeout_s, credentials))


def _successful_body(status: int, response: bytes) -> bytes:
    _check_authorized(status, response)
    if status != 200:
        reason = _problem_in(response) or f"unexpected HTTP status {status}"
        raise (InvalidRequestError if status == 400 else AdminRequestError)(reason)
    return response


async def _with_timeout[T](request: Awaitable[T], timeout_s: float, credentials: Credentials = ANONYMOUS) -> T:
    try:
        async with asyncio.timeout(timeout_s):
            return await _translate_errors(request, credentials)
    except TimeoutError as error:
        raise UnreachableError(f"no response within {timeout_s:g} s") from error


async def _translate_errors[T](request: Awaitable[T], credentials: Credentials) -> T:
    """Await `request` and convert network errors to `AdminRequestError`.

    `TimeoutError` propagates to the caller that set the timeout.
    """
    try:
        return await request
    except TimeoutError:
        raise
    except (WrongClusterError, ServerBusyError) as error:
        raise AdminRequestError(str(error)) from error
    except ConnectionRefusedError as error:
        raise AdminRequestError("connection refused") from error
    except ssl.SSLCertVerificationError as error:
        hint = "; pass the certificate of its CA with --ca" if error.verify_code in _UNKNOWN_CA_CODES else ""
        if error.verify_code in _VALIDITY_CODES:
            hint = f"; {RENEWAL_ADVICE}"
        raise AdminRequestError(f"cannot verify the server's certificate: {error.verify_message}{hint}") from error
    except ssl.SSLError as error:
        tls_error_class = NoTlsError if error.reason in _PLAINTEXT_REPLY_REASONS else AdminRequestError
        raise tls_error_class(
            f"the server does not use TLS, or rejected the client certificate ({error.reason})"
        ) from error
    except (EmptyResponseError, h11.RemoteProtocolError, ConnectionResetError, BrokenPipeError) as error:
        # A TLS server answers a plaintext request with an alert, or just closes the connection. Closing resets the
        # connection if the request has arrived but has not been read.
        hint = "; if it uses TLS, pass the certificate of its CA with --ca"
        if credentials.tls is not None:
            # A node can only check for revocation after the handshake, and so cannot send an alert.
            hint = "; if this persists, your certificate may be revoked: see the node's log"
        reason = getattr(error, "strerror", None) or str(error) or "the connection was closed"
        raise AdminRequestError(f"the server did not send a valid HTTP response ({reason}){hint}") from error
    except OSError as error:
        os_error_class = (
            UnreachableError if error.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH) else AdminRequestError
        )
        raise os_error_class(error.strerror or str(error)) from error
    except UnicodeError as error:
        raise AdminRequestError(f"invalid host name ({error})") from error


async def _http_request(
    address: Address,
    credentials: Credentials,
    method: str,
    path: str,
    body: bytes = b"",
    *,
    on_data: Callable[[bytes], object] | None = None,
    on_connected: Callable[[], object] = lambda: None,
) -> tuple[int, bytes]:
    """Send one HTTP request, and return the status code and the body of the response. See `BaseConnection.exchange`."""
    headers = {"Host": str(address), "Accept": "*/*", "Connection": "close"}
    needs_operator = method != "GET" or path.partition("?")[0] in ("/backup", "/tasks")
    token = credentials.write_token if needs_operator else credentials.read_token
    is_loopback_host = is_loopback(address.host)
    if token and (is_loopback_host or not credentials.is_local):
        if not is_loopback_host and credentials.tls is None:
            # Probe without the token first. A TLS server fails this request, so a user who forgot --ca does not leak
            # the token in plaintext.
            await _http_request(address, ANONYMOUS, "GET", "/livez")
        headers["Authorization"] = f"Bearer {token}"
    if body:
        headers["Content-Type"] = "application/json"
    connection = HttpConnection(*await _connect(address, credentials), MAX_RESPONSE_BYTES)
    try:
        if isinstance(address, DiscoveredAddress):
            connection.cluster_id = address.cluster_id
            if "Authorization" in headers and not await connection.confirm_cluster(str(address)):
                raise AdminRequestError(
                    "the token was not sent, because the server did not confirm that it belongs to this cluster; if "
                    f"it is still joining, add --endpoint {address}"
                )
        on_connected()
        response = await connection.exchange(method, path, headers, body, on_data)
    finally:
        connection.close()
    if response.status == 401 and (local_token := _local_token(address, response.body)) not in ("", token):
        credentials = dataclasses.replace(credentials, read_token=local_token, write_token=local_token, is_local=False)
        return await _http_request(address, credentials, method, path, body, on_data=on_data)
    return response.status, response.body


def _local_token(address: Address, response: bytes) -> str:
    """Return the token that a node on this machine has written to the directory that its refusal names, or ""."""
    try:
        return read_local_token(Path(msgspec.json.decode(response, type=_Refusal).token_file).parent, *address)
    except msgspec.DecodeError, OSError, ValueError:
        return ""


async def _connect(address: Address, credentials: Credentials) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to an admin listener.

    The listener is on 127.0.0.1 by default, and a node's certificate rarely names that address. On a loopback address,
    the command therefore also accepts any node certificate from the trusted CA, as the nodes do among themselves.
    """
    try:
        return await asyncio.open_connection(*address, ssl=credentials.tls)
    except ssl.SSLCertVerificationError as error:
        from quorate.client.shared.tls import ReloadingTlsContext

        may_skip_host_check = error.verify_code in _HOST_MISMATCH_CODES and is_loopback(address.host)
        if not may_skip_host_check or not isinstance(credentials.tls, ReloadingTlsContext):
            raise
        reader, writer = await asyncio.open_connection(*address, ssl=credentials.tls.without_host_check)
        identity = principal_of(writer.transport).identity
        if identity is None or not identity.is_node:
            writer.close()
            raise
        return reader, writer


async def _send_four_letter_word(address: Address, credentials: Credentials, word: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(*address, ssl=credentials.tls)
    try:
        writer.write(word)
        response = bytearray()
        while len(response) <= MAX_RESPONSE_BYTES and (data := await reader.read(65536)):
            response += data
        return bytes(response)
    finally:
        writer.close()
