"""Sends requests to the Consul API of a real server."""

from __future__ import annotations

import json
import urllib.request
from typing import Any

from tests.support.deadlines import scaled


def call_consul(address: str, method: str, path: str, body: object = None, token: str = "") -> Any:
    """Send `body` as JSON to a path under /v1, and return the decoded response. Raises `HTTPError`."""
    data = None if body is None else json.dumps(body).encode()
    headers = {"X-Consul-Token": token} if token else {}
    request = urllib.request.Request(f"http://{address}/v1/{path}", data, headers, method=method)
    with urllib.request.urlopen(request, timeout=scaled(30)) as response:
        return json.loads(response.read() or "null")
