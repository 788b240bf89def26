"""The static files of the web interfaces, which are written by hand and served without a build step.

- `base/` has the colors, form controls, DOM and JSON helpers, and language and theme settings that the pages share.
- `console/` is the cluster console, which each node serves on its admin listener.
- `objects/` is the page for trying out replicated objects.

A page's `index.html` is served at `/`. Its other files, and those in `base/`, are served under `/-/`.
`CONTENT_SECURITY_POLICY` allows a page to run only these scripts, and to connect only to the node that served it.
"""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from importlib.resources import files
from importlib.resources.abc import Traversable
from types import MappingProxyType
from typing import Final

from quorate.net.http1.messages import Response

WEB_DIR: Final = files("quorate.services.web")
LOGO: Final = WEB_DIR / "base" / "icon.svg"
"""The only copy of the logo. The documentation site and the exported players use it too."""
CONTENT_SECURITY_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
RESPONSE_HEADERS: Final = (
    ("content-security-policy", CONTENT_SECURITY_POLICY),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-cache"),
)
CONTENT_TYPES: Final[Mapping[str, str]] = MappingProxyType(
    {
        "css": "text/css; charset=utf-8",
        "html": "text/html; charset=utf-8",
        "js": "text/javascript; charset=utf-8",
        "json": "application/json",
        "svg": "image/svg+xml",
    }
)
"""The content type for each file name extension."""


def load_page(*directories: Traversable) -> Mapping[str, Response]:
    """Read the files in a page's directories and in `base/`, and return the GET response for each URL path."""
    responses = {}
    for directory in (WEB_DIR / "base", *directories):
        for file in directory.iterdir():
            path = "/" if file.name == "index.html" else f"/-/{file.name}"
            content_type = CONTENT_TYPES[file.name.rpartition(".")[2]]
            responses[path] = Response(HTTPStatus.OK, content_type, file.read_bytes(), RESPONSE_HEADERS)
    return MappingProxyType(responses)
