"""Tests for the lessons and source files that the laboratory serves."""

from __future__ import annotations

import re
from functools import cache
from http import HTTPStatus
from pathlib import PurePosixPath
from urllib.parse import unquote, urljoin

import pytest

from quorate.lab.demos.api import DEMO_NAMES
from quorate.lab.interactive.systems import PROTOCOLS
from quorate.lab.reading import read_page, reading_links


@pytest.mark.integration
def test_every_link_opens_and_so_do_the_links_and_images_of_its_lesson() -> None:
    read = cache(read_page)

    def open_url(url: str) -> str:
        path, _, anchor = url.partition("#")
        assert read(path).status is HTTPStatus.OK, url
        body = read(path).body.decode(errors="replace")
        assert not anchor or f'id="{unquote(anchor)}"' in body, url
        return body

    for links in map(reading_links, (*PROTOCOLS, *DEMO_NAMES)):
        open_url(links.source)
        for language, url in links.lesson.items():
            head, _, lesson = open_url(url).partition("<main")
            assert f'<html lang="{language}">' in head
            scenario, *targets = re.findall(r'(?:href|src)="(?!http)([^"]+)"', lesson)
            assert scenario == f"/?lang={language}#scenario={PurePosixPath(url).stem}"
            for target in targets:
                open_url(urljoin(url, target))


@pytest.mark.parametrize(
    "path", ["/docs/../README.md", "/src/quorate/../../scripts/hatch_build.py", "/src//etc/passwd"]
)
def test_other_files_are_not_served(path: str) -> None:
    assert read_page(path).status is HTTPStatus.NOT_FOUND
