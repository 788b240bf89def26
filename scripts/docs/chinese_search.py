"""MkDocs hook that adapts the theme's search to a site in English and Chinese.

The theme splits a Chinese query into the words of its index, but never looks at the query's last character. It thus
searches for "同步" instead of "同步共识". No option controls this, so the hook corrects two bounds in the built script.
The theme's source is `integrations/search/query/segment/index.ts`.
"""

from __future__ import annotations

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import Files
from mkdocs.structure.pages import Page

BOUNDS = (
    re.compile(r"<=?(?=\w+\.length;\w+\+\+\)\w+\.slice\(\w+,\w+\)in )"),  # the end of a word
    re.compile(r"<=?(?=\w+\.length-1&&\(\w+\[\w+\+\+\]=)"),  # the start of the last word
)


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> None:
    """Rank a translation just below its original if a query such as "Raft" matches both."""
    if page.file.src_uri.startswith("zh/"):
        page.meta.setdefault("search", {"boost": 0.99})


def on_post_build(config: MkDocsConfig) -> None:
    [worker] = Path(config.site_dir).glob("assets/javascripts/workers/search.*.js")
    script = worker.read_text(encoding="utf-8")
    for bound in BOUNDS:
        script, count = bound.subn("<=", script)
        if count != 1:
            raise PluginError(f"the theme's search has changed; update {__file__}")
    worker.write_text(script, encoding="utf-8")
