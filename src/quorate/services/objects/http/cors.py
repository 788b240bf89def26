"""Cross-origin resource sharing (CORS), which lets web pages from `objects.cors_origins` call objects.

Every call needs a preflight request, because a POST must be JSON. Browsers send it without a token, so it is answered
before authentication. The browser enforces the result; other clients are not restricted by it.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

from quorate.net.http1.messages import Request, Response
from quorate.objects.protocol.messages import Problem
from quorate.services.objects.config import ObjectsConfig
from quorate.services.objects.http.common import problem_response

ALLOWED_METHODS: Final = "GET, HEAD, POST, DELETE"
EXPOSED_HEADERS: Final = (
    "etag, quorate-class-version, quorate-consistency, quorate-shard, quorate-token, www-authenticate"
)
_VARY: Final = ("vary", "origin")
"""Keeps a cache from giving the response for one origin, or for none, to another."""


def is_preflight(request: Request) -> bool:
    headers = request.headers
    return request.method == "OPTIONS" and "origin" in headers and "access-control-request-method" in headers


class CorsPolicy:
    """Answers preflight requests, and provides the CORS headers for all responses, including errors."""

    def __init__(self, settings: ObjectsConfig) -> None:
        self._origins = frozenset(origin.lower() for origin in settings.cors_origins)
        self._max_age_s = settings.cors_max_age_s
        self._headers = (
            _VARY,
            ("access-control-expose-headers", EXPOSED_HEADERS),
            *([("access-control-allow-credentials", "true")] if settings.cors_allow_credentials else []),
        )

    def _allowed_origin(self, request: Request) -> str | None:
        origin = "*" if "*" in self._origins else request.headers.get("origin")
        return origin if origin in self._origins else None

    def response_headers(self, request: Request) -> tuple[tuple[str, str], ...]:
        origin = self._allowed_origin(request)
        return (_VARY,) if origin is None else (("access-control-allow-origin", origin), *self._headers)

    def preflight_response(self, request: Request) -> Response:
        """Return the response to a preflight request. The server adds `response_headers` to it."""
        if self._allowed_origin(request) is None:
            message = f"the origin {request.headers['origin'][:200]} is not in objects.cors_origins"
            return problem_response(Problem("forbidden", "BadRequest", message))
        # No request header grants access by its name alone, so allow all of them, including those of tracing libraries.
        requested = request.headers.get("access-control-request-headers", "")
        headers = (
            ("access-control-allow-methods", ALLOWED_METHODS),
            ("access-control-max-age", str(self._max_age_s)),
            *([("access-control-allow-headers", requested)] if requested and requested.isascii() else []),
        )
        return Response(HTTPStatus.OK, "text/plain", b"", headers)
