"""The real world around user code: time, chance, and requests to other servers."""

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

from quorate.objects.protocol.messages import Send
from quorate.objects.worker.executor import World

POST_LIMIT_S: Final = 30.0
MAX_POSTS: Final = 32
"""At a time.  Those to a server that does not answer are never more than a few of them
(`services.objects.execution.task_scheduler`)."""


def real_world(at_work: Callable[[int, int], None] = lambda work, call: None) -> World:
    threads = ThreadPoolExecutor(MAX_POSTS)

    async def post(send: Send) -> int:
        # urllib heeds the environment's proxies and certificates.
        return await asyncio.get_running_loop().run_in_executor(threads, _request, send)

    return World(lambda: time.time_ns() // 1_000_000, secrets.randbits, post, at_work)


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    """urllib would make a GET of the request, which does nothing, and the answer would be taken for its success."""

    def redirect_request(self, *redirect: object) -> None:
        return None


def _request(send: Send) -> int:
    """Send an outbound request and return its status, or 0 if no response arrived."""
    headers = {"content-type": "application/json", **dict(send.headers)}
    try:
        request = urllib.request.Request(send.url, send.body, headers, method="POST")
        with urllib.request.build_opener(_NoRedirects).open(request, timeout=POST_LIMIT_S) as answer:
            return int(answer.status)
    except urllib.error.HTTPError as error:
        error.close()
        return error.code
    except (OSError, ValueError, http.client.HTTPException) as error:
        print(f"{send.url}: {error}", file=sys.stderr)
        return 0
