"""Smoke tests of the console and the laboratory in Firefox. The other tests of web pages use Chromium."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import quorate
from quorate.lab.laboratory import Laboratory
from tests.support.e2e.firefox import Firefox, firefox
from tests.support.e2e.lab_command import lab_command
from tests.support.e2e.up_command import UpCommand

pytestmark = [pytest.mark.processes, pytest.mark.needs("geckodriver")]


@pytest.fixture(scope="module")
def window() -> Iterator[Firefox]:
    with firefox() as window:
        yield window


def test_console_logs_in_and_shows_the_cluster_and_a_key(window: Firefox, tmp_path: Path) -> None:
    up = UpCommand(tmp_path)
    up.start()
    try:
        link = re.search(r"http\S+#\S+", up.wait_until_ready())
        assert link is not None
        with quorate.Client(f"127.0.0.1:{up.ports['etcd']}") as client:
            client.put("greeting", "hello")
        window.goto(link[0])
        window.wait_for_text("Cluster is healthy")
        window.click("link", "Data")
        window.wait_for_text("greeting")
    finally:
        up.stop()


def test_laboratory_plays_a_story_and_keeps_an_action_over_a_reload(window: Firefox) -> None:
    with lab_command() as url:
        window.goto(url)
        window.click("button", "Next")
        window.wait_for_text("A client writes x=1")
        window.click("link", "Full controls")
        window.click("button", "Step")
        # The result scrolls the page, which would move the next button while the driver aims at it.
        window.wait_for_text(Laboratory().view("story=raft&at=2", "step").digest)
        window.click("button", "Crash node 1")
        window.reload()
        window.wait_for_text(Laboratory().view("story=raft&at=2", "step,crash:1").digest)
        window.click("link", "Stories")
        window.wait_for_text("2 / 11")
