"""MkDocs hook that gives the theme the project's logo, and the language of each page."""

from __future__ import annotations

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.nav import Navigation
from mkdocs.structure.pages import Page
from mkdocs.utils.templates import TemplateContext

from quorate.services.web import LOGO


def on_files(files: Files, config: MkDocsConfig) -> Files:
    files.append(File.generated(config, config.theme["logo"], content=LOGO.read_bytes()))
    return files


def on_page_context(context: TemplateContext, page: Page, config: MkDocsConfig, nav: Navigation) -> None:
    """Select `<html lang>` and the theme's own words. The theme has only one setting, which it reads for each page."""
    config.theme["language"] = "zh" if page.file.src_uri.startswith("zh/") else "en"
