"""Sends an outbound HTTP request: reads its secrets, applies the outbound policy, and connects.

`check_host` compares the URL's host with the allow-list, and needs no network, so the test server and the simulator
apply it too. `_connect` resolves the name once, and connects only to an address that the policy allows. A proxy from
the environment resolves the name again, so `_check_proxied` can only refuse what this node knows to be dangerous.

No error message contains a secret, or any part of the response, in which the server could repeat one.
"""

from __future__ import annotations

import codecs
import http.client
import socket
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from quorate.common.security.local_address import is_local_address
from quorate.common.security.outbound_policy import AllowList, DestinationRefused, OutboundPolicy
from quorate.common.security.tls_context import default_context
from quorate.objects.model.outbound import HEADER_VALUE, MAX_HEADER_BYTES, Secret, decode_headers, host_of
from quorate.objects.protocol.messages import MAX_RESULT_BYTES, POST_TIMEOUT_S, OutboundRequest
from quorate.objects.worker.threads import start_thread

THREAD_STACK_BYTES: Final = 256 << 10
"""Stacks count against the worker's memory limit, and each request needs two threads."""


class OutboundResponse(NamedTuple):
    """The response to an outbound request."""

    status: int
    body: bytes = b""
    """Empty unless a callback needs it. Reading stops once it exceeds `MAX_RESULT_BYTES`."""


class OutboundError(Exception):
    """An outbound request got no response, and should be retried."""

    may_have_arrived = True


def check_host(outbound: OutboundRequest) -> None:
    """Raise `DestinationRefused` unless the allow-list is empty or has the URL's host."""
    policy = outbound.policy
    if not policy.allow_list:
        return
    try:
        host = host_of(outbound.url)
    except ValueError as error:  # The node that accepted the URL may run a Python with a more lenient parser.
        raise DestinationRefused(str(error)) from None
    if not AllowList(policy.allow_list).allows(host):
        raise DestinationRefused(f"the host {host} is not in {policy.allow_list_setting}")


def send_request(outbound: OutboundRequest) -> OutboundResponse:
    """Send a request that has passed `check_host`, and return its response. This blocks.

    Raises:
        OutboundError: The request should be retried.
        DestinationRefused: The request must not be retried.
    """
    with _Deadline(POST_TIMEOUT_S) as deadline:
        headers = {"content-type": "application/json"}
        for name, value in decode_headers(outbound.headers).items():
            headers[name] = _read_secret(value, outbound.secrets_dir) if isinstance(value, Secret) else value
        return _post(outbound, headers, deadline)


class _Deadline:
    """Ends an attempt's connection at a fixed time, and then raises `OutboundError` on leaving its `with` block.

    A socket's timeout applies to each read, so a server that sends a byte now and then could hold a thread forever.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._end_s = time.monotonic() + timeout_s
        self._watched: tuple[socket.socket, threading.Timer] | None = None

    @property
    def remaining_s(self) -> float:
        return max(self._end_s - time.monotonic(), 0.001)

    def watch(self, connection: socket.socket) -> None:
        duplicate = connection.dup()  # TLS detaches the original.

        def interrupt() -> None:
            with suppress(OSError):
                duplicate.shutdown(socket.SHUT_RDWR)

        timer = threading.Timer(self.remaining_s, interrupt)
        try:
            start_thread(timer, THREAD_STACK_BYTES)
        except RuntimeError as error:
            duplicate.close()
            raise OSError(str(error)) from None
        self._watched = duplicate, timer

    def __enter__(self) -> _Deadline:
        return self

    def __exit__(self, error_type: object, error: BaseException | None, traceback: object) -> None:
        if self._watched is not None:
            duplicate, timer = self._watched
            timer.cancel()
            timer.join()
            duplicate.close()
        # `http.client` takes the end of the connection for the end of the headers, so even a status is not reliable.
        is_late = isinstance(error, OutboundError | None) and time.monotonic() >= self._end_s
        failure = OutboundError(f"no response was received within {self._timeout_s:g} s") if is_late else error
        if isinstance(failure, OutboundError):
            failure.may_have_arrived = self._watched is not None
            raise failure from None


def _post(outbound: OutboundRequest, headers: dict[str, str], deadline: _Deadline) -> OutboundResponse:
    try:
        # urllib honors the proxy and certificate settings in the environment variables.
        handlers: list[urllib.request.BaseHandler]
        if _uses_proxy(outbound.url):
            _check_proxied(outbound.policy, outbound.url)
            handlers = [_ConnectingHandler(partial(_connect, None, deadline))]
        else:
            connect = partial(_connect, outbound.policy, deadline)
            handlers = [_ConnectingHandler(connect), urllib.request.ProxyHandler({})]
        request = urllib.request.Request(outbound.url, outbound.body, headers, method="POST")
        with urllib.request.build_opener(_NoRedirects, *handlers).open(request) as response:
            return OutboundResponse(response.status, _read_body(response) if outbound.needs_result else b"")
    except urllib.error.HTTPError as error:
        with error, suppress(OSError, ValueError, http.client.HTTPException):
            return OutboundResponse(error.code, _read_body(error) if outbound.needs_error else b"")
        return OutboundResponse(error.code)
    except OSError as error:
        raise OutboundError(f"no response was received: {getattr(error, 'reason', error)}") from None
    except (ValueError, http.client.HTTPException) as error:
        raise OutboundError(f"the request or its response is invalid: {type(error).__name__}") from None


def _read_body(response: Any) -> bytes:
    body: bytes = response.read(MAX_RESULT_BYTES + 1)
    if len(body) <= MAX_RESULT_BYTES and response.length:  # A read with a limit does not report a truncated body.
        raise http.client.IncompleteRead(b"")
    return body


def _read_secret(secret: Secret, directory: str) -> str:
    """Return a header value. Failures are retried, because an operator can add or repair the file."""
    if not directory:
        raise OutboundError(f"the secret {secret.name} cannot be read: objects.secrets_dir is not set")
    try:
        with Path(directory, secret.name).open("rb") as file:
            content = file.read(MAX_HEADER_BYTES + 1)
    except OSError as error:
        raise OutboundError(f"the secret {secret.name} cannot be read: {error.strerror}") from None
    text = content.removeprefix(codecs.BOM_UTF8).strip().decode("latin-1")
    if not text or len(content) > MAX_HEADER_BYTES or not HEADER_VALUE.fullmatch(text):
        raise OutboundError(f"the secret {secret.name} must be one line of 1 to {MAX_HEADER_BYTES} ASCII characters")
    return secret.prefix + text


def _uses_proxy(url: str) -> bool:
    parts = urlsplit(url)
    return parts.scheme in urllib.request.getproxies() and not urllib.request.proxy_bypass(parts.netloc)


def _resolve(host: str) -> list[str]:
    return [str(info[4][0]) for info in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]


def _resolve_existing(names: Iterable[str]) -> dict[str, list[str]]:
    resolved = {}
    for name in names:
        with suppress(socket.gaierror, UnicodeError):
            resolved[name] = _resolve(name)
    return resolved


def _check_proxied(policy: OutboundPolicy, url: str) -> None:
    """Raise `DestinationRefused` if any address that the proxy might choose is refused."""
    parts = urlsplit(url)
    host, port = host_of(url).removesuffix("."), parts.port or (443 if parts.scheme == "https" else 80)
    # Behind a proxy, this node may be unable to resolve external names.
    resolved = _resolve_existing([host, *policy.names_to_resolve(port)])
    for address in resolved.get(host, ()):
        policy.check(host, address, port, resolved, is_local_address)
    policy.check_proxied(host, port)


def _connect(policy: OutboundPolicy | None, deadline: _Deadline, host: str, port: int) -> socket.socket:
    """Connect to one of the host's addresses that the policy allows. A proxy has no policy."""
    addresses, resolved = _resolve(host), _resolve_existing(policy.names_to_resolve(port) if policy else ())
    failures: list[Exception] = []
    for number, address in enumerate(addresses, 1):
        try:
            allowed = policy.check(host, address, port, resolved, is_local_address) if policy else address
            # An address that drops packets must leave time for the others.
            timeout_s = deadline.remaining_s / (1 if number == len(addresses) else 2)
            connection = socket.create_connection((allowed, port), timeout_s)
        except DestinationRefused as refusal:
            failures.append(refusal)
        except OSError as error:
            failures.insert(0, error)  # An allowed address may answer a retry.
        else:
            try:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                connection.settimeout(deadline.remaining_s)
                deadline.watch(connection)
            except OSError:
                connection.close()
                raise
            return connection
    raise failures[0]


class _Connection(http.client.HTTPConnection):
    """An HTTP connection whose socket comes from `_connect`."""

    def __init__(self, host: str, *args: Any, connect: Callable[[str, int], socket.socket], **options: Any) -> None:
        super().__init__(host, *args, **options)
        self._open_socket = connect

    def connect(self) -> None:
        self.sock = self._open_socket(self.host, self.port)


class _TlsConnection(_Connection):
    """An HTTPS connection. It opens a proxy's tunnel itself, because the method of `http.client` is private."""

    default_port = http.client.HTTPS_PORT
    _destination: tuple[str, int, Mapping[str, str]] | None = None

    def set_tunnel(self, host: str, port: int | None = None, headers: Mapping[str, str] | None = None) -> None:
        parsed = _TlsConnection(host, port, connect=self._open_socket)  # This rejects control characters.
        self._destination = parsed.host, parsed.port, headers or {}

    def connect(self) -> None:
        super().connect()
        host = self.host
        if self._destination is not None:
            host, port, headers = self._destination
            authority = f"[{host}]:{port}" if ":" in host else f"{host.encode('idna').decode()}:{port}"
            fields = "".join(f"{name}: {value}\r\n" for name, value in {"Host": authority, **headers}.items())
            self.sock.sendall(f"CONNECT {authority} HTTP/1.1\r\n{fields}\r\n".encode("latin-1"))
            with self.sock.makefile("rb") as response:
                _, status, *_ = response.readline(MAX_HEADER_BYTES).split()
                if int(status) != 200:
                    raise OSError(f"the proxy refused the tunnel with status {int(status)}")
                http.client.parse_headers(response)
        context = default_context()
        context.set_alpn_protocols(["http/1.1"])
        self.sock = context.wrap_socket(self.sock, server_hostname=host)


class _ConnectingHandler(urllib.request.HTTPHandler, urllib.request.HTTPSHandler):
    """Opens connections with `_connect`. TLS still verifies the name in the URL."""

    def __init__(self, connect: Callable[..., socket.socket]) -> None:
        # `HTTPSHandler.__init__` loads the system's CAs for a context that would not be used.
        urllib.request.AbstractHTTPHandler.__init__(self)
        self._connect = connect

    def http_open(self, req: urllib.request.Request) -> http.client.HTTPResponse:
        return self.do_open(partial(_Connection, connect=self._connect), req)

    def https_open(self, req: urllib.request.Request) -> http.client.HTTPResponse:
        return self.do_open(partial(_TlsConnection, connect=self._connect), req)


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    """Disables redirects, because urllib would follow them with a GET and report its success for the POST.

    A redirect could also carry a secret to a host that is not in the allow-list.
    """

    def redirect_request(self, *redirect: object) -> None:
        return None
