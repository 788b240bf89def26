"""Sends an outbound HTTP request: reads its secrets, applies the outbound policy, and connects.

`check_host` compares the URL's host with the allow-list, and needs no network, so the test server and the simulator
apply it too. `_connect` resolves the name once, and connects only to an address that the policy allows. A proxy from
the environment resolves the name again, so `_check_proxied` can only refuse what this node knows to be dangerous.

No error message contains a secret, or any part of the response, in which the server could repeat one.
"""

from __future__ import annotations

import http.client
import socket
import urllib.error
import urllib.request
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from quorate.common.security.local_address import is_local_address
from quorate.common.security.outbound_policy import AllowList, DestinationRefused, OutboundPolicy
from quorate.objects.model.outbound import HEADER_VALUE, MAX_HEADER_BYTES, Secret, decode_headers, host_of
from quorate.objects.protocol.messages import OutboundRequest

POST_TIMEOUT_S: Final = 30.0


class OutboundError(Exception):
    """An outbound request got no response, and should be retried."""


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


def send_request(outbound: OutboundRequest) -> int:
    """Send a request that has passed `check_host`, and return its status. This blocks.

    Raises:
        OutboundError: The request should be retried.
        DestinationRefused: The request must not be retried.
    """
    headers = {"content-type": "application/json"}
    for name, value in decode_headers(outbound.headers).items():
        headers[name] = _read_secret(value, outbound.secrets_dir) if isinstance(value, Secret) else value
    try:
        # urllib honors the proxy and certificate settings in the environment variables.
        handlers: list[urllib.request.BaseHandler] = []
        if _uses_proxy(outbound.url):
            _check_proxied(outbound.policy, outbound.url)
        else:
            handlers = [_CheckedHandler(outbound.policy), urllib.request.ProxyHandler({})]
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


def _connect(policy: OutboundPolicy, target: tuple[str, int], timeout_s: float, source: object) -> socket.socket:
    """Replace `socket.create_connection`, and try only the addresses that the policy allows."""
    host, port = target
    addresses, resolved = _resolve(host), _resolve_existing(policy.names_to_resolve(port))
    failures: list[Exception] = []
    for address in addresses:
        try:
            return socket.create_connection(
                (policy.check(host, address, port, resolved, is_local_address), port), timeout_s
            )
        except DestinationRefused as refusal:
            failures.append(refusal)
        except OSError as error:
            failures.insert(0, error)  # An allowed address may answer a retry.
    raise failures[0]


class _CheckedHandler(urllib.request.HTTPHandler, urllib.request.HTTPSHandler):
    """Opens connections with `_connect`. TLS still verifies the name in the URL."""

    def __init__(self, policy: OutboundPolicy) -> None:
        super().__init__()
        self._policy = policy

    def do_open(self, http_class: Any, req: urllib.request.Request, **options: Any) -> http.client.HTTPResponse:
        def create_connection(*args: Any, **kwargs: Any) -> Any:
            connection = http_class(*args, **kwargs)
            assert hasattr(connection, "_create_connection"), "http.client would bypass the policy"
            connection._create_connection = partial(_connect, self._policy)
            return connection

        return super().do_open(create_connection, req, **options)


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    """Disables redirects, because urllib would follow them with a GET and report its success for the POST.

    A redirect could also carry a secret to a host that is not in the allow-list.
    """

    def redirect_request(self, *redirect: object) -> None:
        return None
