"""Sends an outbound HTTP request: checks its host against the allow-list, reads its secrets, and connects.

The allow-list is enforced in two steps. `check_host` compares the URL's host with it, and needs no network, so the test
server and the simulator apply it too. The owner of a listed name can still point it at an internal address, even
between two lookups (DNS rebinding). `_connect` therefore resolves the name once, and connects only to those of the
resulting addresses that are public or listed. A proxy from the environment resolves names itself, so it must do that.

No error message contains a secret, or any part of the response, in which the server could repeat one.
"""

from __future__ import annotations

import http.client
import ipaddress
import socket
import urllib.error
import urllib.request
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from quorate.common.security.allow_list import AllowList
from quorate.objects.model.outbound import HEADER_VALUE, MAX_HEADER_BYTES, Secret, decode_headers, host_of
from quorate.objects.protocol.messages import OutboundRequest

POST_TIMEOUT_S: Final = 30.0


class OutboundError(Exception):
    """An outbound request got no response, and should be retried."""


class OutboundRefused(OutboundError):
    """The allow-list forbids an outbound request, so it must not be retried."""


def check_host(outbound: OutboundRequest) -> None:
    """Raise `OutboundRefused` unless the allow-list is empty or has the URL's host."""
    if not outbound.allow_list:
        return
    try:
        host = host_of(outbound.url)
    except ValueError as error:  # The node that accepted the URL may run a Python with a more lenient parser.
        raise OutboundRefused(str(error)) from None
    if not AllowList(outbound.allow_list).allows(host):
        raise OutboundRefused(f"the host {host} is not in objects.outbound_allow_list")


def send_request(outbound: OutboundRequest) -> int:
    """Send a request that has passed `check_host`, and return its status. This blocks. Raises `OutboundError`."""
    headers = {"content-type": "application/json"}
    for name, value in decode_headers(outbound.headers).items():
        headers[name] = _read_secret(value, outbound.secrets_dir) if isinstance(value, Secret) else value
    try:
        # urllib honors the proxy and certificate settings in the environment variables.
        handlers = [_CheckedHandler(outbound)] if outbound.allow_list and not _uses_proxy(outbound.url) else []
        request = urllib.request.Request(outbound.url, outbound.body, headers, method="POST")
        with urllib.request.build_opener(_NoRedirects, *handlers).open(request, timeout=POST_TIMEOUT_S) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        error.close()
        return error.code
    except OSError as error:
        raise OutboundError(f"no response was received: {getattr(error, 'reason', error)}") from None
    except (ValueError, http.client.HTTPException) as error:
        raise OutboundError(f"the request or its response is invalid: {type(error).__name__}") from None


def _read_secret(secret: Secret, directory: str) -> str:
    """Return a header value. Failures are retried, because an operator can add or repair the file."""
    if not directory:
        raise OutboundError(f"the secret {secret.name} cannot be read: objects.secrets_dir is not set")
    try:
        with Path(directory, secret.name).open("rb") as file:
            content = file.read(MAX_HEADER_BYTES + 1)
    except OSError as error:
        raise OutboundError(f"the secret {secret.name} cannot be read: {error.strerror}") from None
    text = content.strip().decode("latin-1")
    if not text or len(content) > MAX_HEADER_BYTES or not HEADER_VALUE.fullmatch(text):
        raise OutboundError(f"the secret {secret.name} must be one line of 1 to {MAX_HEADER_BYTES} ASCII characters")
    return secret.prefix + text


def _uses_proxy(url: str) -> bool:
    parts = urlsplit(url)
    return parts.scheme in urllib.request.getproxies() and not urllib.request.proxy_bypass(parts.netloc)


def _connect(allow_list: AllowList, target: tuple[str, int], timeout_s: float, source: object) -> socket.socket:
    """Replace `socket.create_connection`, and try only the addresses that are public or listed."""
    host, port = target
    addresses = [str(info[4][0]) for info in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)]
    failure: Exception = OutboundRefused(
        f"{host} has the internal address {addresses[0]}, which is not in objects.outbound_allow_list"
    )
    for address in addresses:
        if allow_list.allows(address) or _is_public(address):
            try:
                return socket.create_connection((address, port), timeout_s)
            except OSError as error:
                failure = error
    raise failure


def _is_public(text: str) -> bool:
    address = ipaddress.ip_address(text)
    if address.version == 6 and address in ipaddress.ip_network("64:ff9b::/96"):  # NAT64 embeds an IPv4 address.
        return ipaddress.IPv4Address(address.packed[-4:]).is_global
    return (getattr(address, "ipv4_mapped", None) or address).is_global


class _CheckedHandler(urllib.request.HTTPHandler, urllib.request.HTTPSHandler):
    """Opens connections with `_connect`. TLS still verifies the name in the URL."""

    def __init__(self, outbound: OutboundRequest) -> None:
        super().__init__()
        self._allow_list = AllowList(outbound.allow_list)

    def do_open(self, http_class: Any, req: urllib.request.Request, **options: Any) -> http.client.HTTPResponse:
        def create_connection(*args: Any, **kwargs: Any) -> Any:
            connection = http_class(*args, **kwargs)
            assert hasattr(connection, "_create_connection"), "http.client would bypass the allow-list"
            connection._create_connection = partial(_connect, self._allow_list)
            return connection

        return super().do_open(create_connection, req, **options)


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    """Disables redirects, because urllib would follow them with a GET and report its success for the POST.

    A redirect could also carry a secret to a host that is not in the allow-list.
    """

    def redirect_request(self, *redirect: object) -> None:
        return None
