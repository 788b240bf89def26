"""Performs one health check over the network, and turns its outcome into a status and an output text.

Every probe opens a new connection, as in Consul, because a server that accepts no more connections is not healthy.

The outbound policy is applied to each connection, including those of redirects, and to the address that is dialed.
Probes never use a proxy, because they would then test the proxy's view of the target.
"""

from __future__ import annotations

import asyncio
import base64
import errno
import os
import re
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from http.client import responses
from types import MappingProxyType
from typing import Final, NamedTuple, TypeAlias
from urllib.parse import SplitResult, quote, unquote, urljoin

import h11

from quorate.common.addresses import is_host_ambiguous, join_host_port, show_address, split_url
from quorate.common.security.outbound_policy import DestinationRefused
from quorate.common.security.tls_context import default_context
from quorate.net.grpc.status import GrpcError
from quorate.net.http1.client import READ_BYTES, ClientResponse, HttpConnection
from quorate.services.consul.agent.http2_probes import Http2Exchange
from quorate.services.consul.agent.resolver import Resolver

MAX_OUTPUT_BYTES: Final = 4096
MAX_REDIRECTS: Final = 10
MAX_RESPONSE_BYTES: Final = 256 << 10
"""Only the start of a body is read, but a target could send interim responses or trailers without end."""
PIECE_BYTES: Final = 8 << 10
LINE_WORK: Final = 10
"""The work of parsing one header field, interim response or chunk, in the units of `Steps`."""
MAX_UNPACED_WORK: Final = 1_000
PACED_STEP_WORK: Final = 4_000
"""This is more than the bulk class's share, so only one expensive probe proceeds in each event loop iteration."""
MAX_NAME_CHARS: Final = 253
MAX_LABEL_CHARS: Final = 63
"""The limits of DNS. Python checks them only after it has encoded a name as Punycode, which takes quadratic time."""
_REDIRECTS: Final = frozenset({301, 302, 303, 307, 308})
_DEFAULT_HEADERS: Final = MappingProxyType(
    {"user-agent": "Consul Health Check", "accept": "text/plain, text/*, */*", "connection": "close"}
)
_FRAMING_HEADERS: Final = frozenset({"content-length", "transfer-encoding", "expect"})
_ORIGIN_HEADERS: Final = frozenset({"authorization", "cookie", "host"})
"""The header fields that a redirect to another server must not receive."""
_TOKEN: Final = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
"""The syntax of methods and header names. Other text could make a request valid in another protocol."""
LOCAL_ERRORS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
"""Errors that say nothing about the target."""

Pace: TypeAlias = Callable[[int], Awaitable[None]]
"""Waits until the scheduler has time for this much work."""
_Streams: TypeAlias = tuple[asyncio.StreamReader, asyncio.StreamWriter]
_Connect: TypeAlias = Callable[[str, int, ssl.SSLContext | None, str], Awaitable[_Streams]]


class Outcome(NamedTuple):
    """The result of one probe."""

    status: str
    output: str


class HttpProbe(NamedTuple):
    """The request of an HTTP check."""

    url: str
    method: str = "GET"
    headers: Mapping[str, Sequence[str]] = {}
    body: bytes = b""
    skip_verify: bool = False
    server_name: str = ""
    follow_redirects: bool = True


class TcpProbe(NamedTuple):
    """The target of a TCP, gRPC or H2PING check."""

    address: str
    """`host:port`, which `/service` may follow for gRPC."""
    type: str = "tcp"
    use_tls: bool = False
    skip_verify: bool = False
    server_name: str = ""


class UdpProbe(NamedTuple):
    """The target of a UDP check."""

    address: str


Probe: TypeAlias = HttpProbe | TcpProbe | UdpProbe


class _WorkMeter:
    """Makes an exchange wait for the scheduler before each step, once it has become unusually large."""

    def __init__(self, pace: Pace) -> None:
        self._pace = pace
        self._work = 0

    async def charge(self, work: int) -> None:
        # The total counts, because a single byte can make a parser process the whole request or response head.
        self._work += work
        if self._work > MAX_UNPACED_WORK:
            await self._pace(PACED_STEP_WORK)


class _ProbeConnection(HttpConnection):
    """Parses a response in pieces, and waits for the scheduler before each if the exchange is unusually large.

    The client that registers a check may control its target, which can answer hundreds of probes at the same moment.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, pace: Pace) -> None:
        super().__init__(reader, writer, MAX_OUTPUT_BYTES, truncate=True)
        self._charge = _WorkMeter(pace).charge
        self._received_bytes = 0

    async def exchange_paced(self, method: str, path: str, headers: Mapping[str, str], body: bytes) -> ClientResponse:
        head_chars = sum(map(len, (method, path, *headers, *headers.values())))
        await self._charge(LINE_WORK * len(headers) + head_chars // 32)
        return await self.exchange(method, path, headers, body)

    async def _read(self) -> bytes:
        data = await self._reader.read(PIECE_BYTES)
        self._received_bytes += len(data)
        if self._received_bytes > MAX_RESPONSE_BYTES:
            raise ConnectionError(f"the response has more than {MAX_RESPONSE_BYTES} bytes besides its body")
        await self._charge(LINE_WORK * data.count(b"\n"))
        return data


async def run_probe(probe: Probe, timeout_s: float, resolver: Resolver, pace: Pace) -> Outcome | None:
    """Return the outcome of one probe, or None if this node lacks the resources to perform it."""
    try:
        if isinstance(probe, UdpProbe):
            return await _probe_udp(probe, timeout_s, resolver)
        connect = partial(_connect, resolver, asyncio.get_running_loop().time() + timeout_s)
        async with asyncio.timeout(timeout_s):
            if isinstance(probe, HttpProbe):
                return await _probe_http(probe, connect, pace)
            return await _probe_tcp(probe, connect, pace)
    except GrpcError as error:
        code = error.code.name.title().replace("_", "")
        return Outcome("critical", f"rpc error: code = {code} desc = {error.message}"[:MAX_OUTPUT_BYTES])
    except TimeoutError:
        problem = f"timeout after {timeout_s:g}s"
    except OSError as error:
        if error.errno in LOCAL_ERRORS:
            return None
        is_plain = isinstance(error, ConnectionError) and error.errno
        problem = os.strerror(error.errno or 0).lower() if is_plain else _describe_error(probe, error)
    except (DestinationRefused, ValueError, h11.ProtocolError) as error:
        problem = _describe_error(probe, error)
    if isinstance(probe, HttpProbe):
        action = f"{probe.method} {_show_url(probe.url)}"
    else:
        action = f"dial {'udp' if isinstance(probe, UdpProbe) else 'tcp'} {show_address(probe.address)}"
    return Outcome("critical", f"{action}: {problem}"[:MAX_OUTPUT_BYTES])


def _describe_error(probe: Probe, error: Exception) -> str:
    """Return the text of an error that may name the probe's host, unless that may be a part of a password."""
    if is_host_ambiguous(probe.url if isinstance(probe, HttpProbe) else probe.address):
        return "failed; percent-encode `/`, `?` and `#` in a password, and `@` in a path"
    return str(error)


def _show_url(url: str) -> str:
    """Return a URL for a check's output. The text after an `@` in its path must not look like the host."""
    if not is_host_ambiguous(url):
        return show_address(url)
    server = re.match(r"https?://(?:localhost|[0-9.]+):[0-9]{1,5}/", url)  # This host is not a user's name.
    return f"{server[0] if server else ''}***"


async def _probe_tcp(probe: TcpProbe, connect: _Connect, pace: Pace) -> Outcome:
    host, port = _split_address(probe.address)
    tls = _tls_context(probe.skip_verify, is_http2=probe.type != "tcp") if probe.use_tls else None
    reader, writer = await connect(host, port, tls, probe.server_name)
    try:
        if probe.type == "tcp":
            return Outcome("passing", f"{'TCP+TLS' if tls else 'TCP'} connect {show_address(probe.address)}: Success")
        exchange = Http2Exchange(reader, writer, _WorkMeter(pace).charge)
        if probe.type == "h2ping":
            await exchange.ping()
            return Outcome("passing", "HTTP2 ping was successful")
        authority = join_host_port(host, port)
        authority = quote(probe.server_name if tls and probe.server_name else authority, safe=":[]")
        service = probe.address.partition("/")[2]
        if not service.isprintable():  # Line breaks could make the request valid in another protocol.
            raise ValueError("invalid service name")
        if (status := await exchange.check_health("https" if tls else "http", authority, service)) != "SERVING":
            return Outcome("critical", f"gRPC {show_address(probe.address)} serving status: {status}")
        return Outcome("passing", f"gRPC check {show_address(probe.address)}: success")
    finally:
        writer.transport.abort()


async def _probe_udp(probe: UdpProbe, timeout_s: float, resolver: Resolver) -> Outcome:
    """Send an empty datagram. As in Consul, silence passes, so only an ICMP error from every address fails."""
    host, port = _split_address(probe.address)
    _check_host_name(host)
    async with asyncio.timeout(timeout_s) as timeout:
        addresses = await resolver.resolve(host, port)
    for address in addresses:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        try:
            # A datagram transport would drop an empty datagram.
            with socket.socket(family, socket.SOCK_DGRAM) as connection, suppress(TimeoutError):
                connection.setblocking(False)
                connection.connect((address, port))
                connection.send(b"")
                async with asyncio.timeout_at(timeout.when()):
                    await asyncio.get_running_loop().sock_recv(connection, 1)
            break
        except OSError:
            if address == addresses[-1]:
                raise
    return Outcome("passing", f"UDP connect {show_address(probe.address)}: Success")


def _split_address(address: str) -> tuple[str, int]:
    target = split_url(f"//{address}")
    if target.port is None:
        raise ValueError("missing port in address")
    return target.hostname or "localhost", target.port


def _check_host_name(name: str) -> None:
    if len(name.removesuffix(".")) > MAX_NAME_CHARS or max(map(len, name.split("."))) > MAX_LABEL_CHARS:
        raise ValueError(f"a host name has at most {MAX_NAME_CHARS} characters, and {MAX_LABEL_CHARS} per label")


async def _probe_http(probe: HttpProbe, connect: _Connect, pace: Pace) -> Outcome:
    if not all(map(_TOKEN.fullmatch, (probe.method, *probe.headers))):
        raise ValueError("invalid method or header name")
    headers = dict(_DEFAULT_HEADERS)
    for name, values in probe.headers.items():
        if name.lower() not in _FRAMING_HEADERS:
            headers[name.lower()] = ", ".join(values).strip(" \t").encode().decode("latin-1")  # Send UTF-8.
    url, request = split_url(probe.url), probe
    for _ in range(MAX_REDIRECTS + 1):
        response = await _exchange(url, request, headers, connect, pace)
        if response.status not in _REDIRECTS or "location" not in response.headers or not probe.follow_redirects:
            status = "passing" if 200 <= response.status < 300 else "warning" if response.status == 429 else "critical"
            body = response.body[:MAX_OUTPUT_BYTES].decode(errors="replace")
            status_line = f"{response.status} {responses.get(response.status, '')}"
            return Outcome(status, f"HTTP {probe.method} {_show_url(probe.url)}: {status_line} Output: {body}")
        location = response.headers["location"].encode("latin-1").decode(errors="replace")
        previous, url = url, split_url(urljoin(url.geturl(), location))
        if url.hostname != previous.hostname:
            headers = {name: value for name, value in headers.items() if name not in _ORIGIN_HEADERS}
            request = request._replace(server_name="")
        if response.status <= 303 and request.method != "HEAD":
            request = request._replace(method="GET", body=b"")
    raise ValueError(f"stopped after {MAX_REDIRECTS} redirects")


async def _exchange(
    url: SplitResult, probe: HttpProbe, headers: Mapping[str, str], connect: _Connect, pace: Pace
) -> ClientResponse:
    if url.scheme not in ("http", "https") or not url.hostname:
        raise ValueError("expected a URL that starts with http:// or https:// and names a host")
    tls = _tls_context(probe.skip_verify, is_http2=False) if url.scheme == "https" else None
    fields = {"host": url.netloc.rpartition("@")[2]}
    if url.username is not None:
        credentials = unquote(f"{url.username}:{url.password or ''}").encode()
        fields["authorization"] = f"Basic {base64.b64encode(credentials).decode()}"
    target = quote((url.path or "/") + (f"?{url.query}" if url.query else ""), safe="!$%&'()*+,/:;=?@[]")
    reader, writer = await connect(url.hostname, url.port or (443 if tls else 80), tls, probe.server_name)
    try:
        connection = _ProbeConnection(reader, writer, pace)
        return await connection.exchange_paced(probe.method, target, {**fields, **headers}, probe.body)
    finally:
        writer.transport.abort()  # An orderly TLS shutdown would wait for the target.


async def _connect(
    resolver: Resolver, deadline_s: float, host: str, port: int, tls: ssl.SSLContext | None, server_name: str
) -> _Streams:
    """Connect to the first address of `host` that is allowed and accepts the connection."""
    server_hostname = (server_name or host) if tls else None
    _check_host_name(host)
    _check_host_name(server_hostname or "")
    connect = partial(asyncio.open_connection, port=port, limit=READ_BYTES, ssl=tls, server_hostname=server_hostname)
    *others, last = await resolver.resolve(host, port)
    for address in others:
        with suppress(OSError):  # An address that drops packets must leave time for the others.
            async with asyncio.timeout((deadline_s - asyncio.get_running_loop().time()) / 2):
                return await connect(address)
    return await connect(last)


@cache
def _tls_context(skip_verify: bool, *, is_http2: bool) -> ssl.SSLContext:
    """Return a shared context, because loading the system's certificates takes many milliseconds."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) if skip_verify else default_context()
    if skip_verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if is_http2:
        context.set_alpn_protocols(["h2"])
    return context
