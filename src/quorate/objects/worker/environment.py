"""Provides the worker's production environment: the system clock, secure randomness and outbound HTTP."""

from __future__ import annotations

import asyncio
import http.client
import secrets
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from quorate.objects.protocol.messages import OutboundRequest
from quorate.objects.worker.executor import WorkerEnvironment

POST_TIMEOUT_S: Final = 30.0
MAX_CONCURRENT_POSTS: Final = 32
"""An unresponsive server occupies only a few of these threads, because `TaskScheduler` limits the requests per
server.
"""


def real_environment(on_progress: Callable[[int, int], None] = lambda work_id, call_index: None) -> WorkerEnvironment:
    """Return the production `WorkerEnvironment`, which reports the running work item to `on_progress`."""
    thread_pool = ThreadPoolExecutor(MAX_CONCURRENT_POSTS)

    async def post(outbound: OutboundRequest) -> int:
        # urllib honors the proxy and certificate settings in the environment variables.
        return await asyncio.get_running_loop().run_in_executor(thread_pool, _send_request, outbound)

    return WorkerEnvironment(lambda: time.time_ns() // 1_000_000, secrets.randbits, post, on_progress)


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    """Disables redirects, because urllib would follow them with a GET and report its success for the POST."""

    def redirect_request(self, *redirect: object) -> None:
        return None


def _send_request(outbound: OutboundRequest) -> int:
    """Send an outbound request and return its status, or 0 if no response arrived."""
    headers = {"content-type": "application/json", **dict(outbound.headers)}
    try:
        request = urllib.request.Request(outbound.url, outbound.body, headers, method="POST")
        with urllib.request.build_opener(_NoRedirects).open(request, timeout=POST_TIMEOUT_S) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        error.close()
        return error.code
    except (OSError, ValueError, http.client.HTTPException) as error:
        print(f"{outbound.url}: {error}", file=sys.stderr)
        return 0
