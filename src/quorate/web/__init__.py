"""Files of the web pages.  They are written by hand and served as they are.

    base/       what all pages stand on: colours, forms, elements made from data
    console/    the page of a cluster, on the admin listener of each node
    objects/    the page to try objects

`index.html` of a page is at /, and its other files are under /-/, with those of `base`.  `POLICY` tells browsers that a
page runs only scripts from here, and talks only to the node that it came from.
"""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from importlib.resources import files
from types import MappingProxyType
from typing import Final

from quorate.net.http1.messages import Answer

POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
HEADERS: Final = (
    ("content-security-policy", POLICY),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-cache"),
)
TYPES: Final[Mapping[str, str]] = MappingProxyType(
    {
        "css": "text/css; charset=utf-8",
        "html": "text/html; charset=utf-8",
        "js": "text/javascript; charset=utf-8",
        "json": "application/json",
        "svg": "image/svg+xml",
    }
)
"""By the ending of a file's name."""


def read_page(name: str) -> Mapping[str, Answer]:
    """Answers to GET, by path."""
    found = {}
    for folder in ("base", name):
        for file in files("quorate.web").joinpath(folder).iterdir():
            path = "/" if file.name == "index.html" else f"/-/{file.name}"
            kind = TYPES[file.name.rpartition(".")[2]]
            found[path] = Answer(HTTPStatus.OK, kind, file.read_bytes(), HEADERS)
    return MappingProxyType(found)
