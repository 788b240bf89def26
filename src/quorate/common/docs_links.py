"""Links to the documentation for error messages, logs and help texts, whose readers may have no clone.

A release links to its version of the site. Any other build names the command that prints the installed copy of the
page. A link is never a local path, because messages reach remote clients.

Links differ between builds and versions, so replicated state and the results of commands must not contain them.
"""

from __future__ import annotations

import re

from quorate._version import DOCS_URL


def docs_link(page: str, site_url: str = DOCS_URL) -> str:
    """Return the text that leads a user to a page, such as `operations/tls.md#renew-a-certificate`."""
    if not site_url:
        return f"`quorate docs {page}`"
    return site_url + re.sub(r"(^|(?<=/))index/", "", page.replace(".md", "/"))


def docs_help(*pages: str) -> str:
    """Return the last paragraph of a command's help. The backspace keeps click from breaking a link across lines."""
    return "\n\b\nDocumentation:\n" + "".join(f"  {docs_link(page)}\n" for page in pages)
