"""Sends JSON requests to a real node over HTTP."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from typing import Any

from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually


def request_json(url: str, body: Any = None, **headers: str) -> Any:
    """Return the JSON body of the response, even for an error. Retry the connection, because a node may start late."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"content-type": "application/json", **headers})

    def attempt() -> bytes | None:
        try:
            with urllib.request.urlopen(request, timeout=scaled(60)) as response:
                return bytes(response.read())
        except urllib.error.HTTPError as error:
            return error.read()
        except urllib.error.URLError:
            return None

    return json.loads(eventually(attempt, f"{url} responds"))
