"""Runs the archiver of docs/guides/object-archive.md with crashes, concurrent changes and a full quota."""

from __future__ import annotations

import runpy
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from importlib.util import module_from_spec, spec_from_file_location
from typing import Any

import pytest

import quorate
from tests.support.doc_pages import Page
from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster
from tests.support.e2e.shards import change
from tests.support.paths import ROOT

pytestmark = pytest.mark.processes

QUOTA_BYTES = 1 << 20
KILLED_ARCHIVER = """
import os, signal, sqlite3, sys
import quorate
from archive import archive

def kill_at_commit(frame, event, function):
    if event == sys.argv[2] and function == database.commit:
        os.kill(os.getpid(), signal.SIGKILL)

database = sqlite3.connect("archive.db")
sys.setprofile(kill_at_commit)
archive(quorate.Objects(sys.argv[1]), database)
"""


class Shop:
    """A cluster that serves the guide's code, with a client and the guide's archiver."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.url = f"http://{cluster.nodes[0].config.listen['objects']}"
        self.client = quorate.Objects(self.url, timeout=READY_TIMEOUT_S)
        self.code: Any = sys.modules["shop"]
        self._archive = runpy.run_path(str(cluster.directory / "archive.py"))["archive"]

    def update(self, key: str, status: str, details: str) -> None:
        self.client.call(self.code.Order.update, key, status, details)

    def add_closed(self, key: str, details: str) -> None:
        self.client.run(self.code.place_order, key, "")
        self.update(key, "closed", details)

    def archive(self, factory: type[sqlite3.Connection] = sqlite3.Connection) -> int:
        with closing(sqlite3.connect(self.cluster.directory / "archive.db", factory=factory)) as database:
            return int(self._archive(self.client, database))

    def archived(self, key: str) -> list[str]:
        with closing(sqlite3.connect(self.cluster.directory / "archive.db")) as database:
            query = "SELECT details FROM orders WHERE id = ? ORDER BY revision"
            return [details for (details,) in database.execute(query, [key])]

    def used_bytes(self) -> int:
        return int(self.cluster.nodes[0].get_json("/status")["quotas"]["objects"]["used_bytes"])


@pytest.fixture(scope="module", params=[3, pytest.param(1, marks=pytest.mark.soak)], ids="{}-shards".format)
def shop(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Shop]:
    directory = tmp_path_factory.mktemp("archive")
    for block in Page(ROOT / "docs/guides/object-archive.md").blocks:
        if block.file is not None:
            # A reader's class may have a field that hides the object's revision.
            code = block.code.replace("    details: str\n", "    details: str\n    revision: int = 1\n")
            (directory / block.file).write_text(code)
    settings = {"objects": {"code": str(directory / "shop.py")}, "limits": {"quota_bytes": QUOTA_BYTES}}
    with (
        closing(Cluster(directory, 1, settings, services=["objects"])) as cluster,
        pytest.MonkeyPatch.context() as patch,
    ):
        cluster.start()
        if request.param > 1:
            change(cluster, "shard", "reshard", "--shards", str(request.param))
        spec = spec_from_file_location("shop", directory / "shop.py")
        assert spec is not None and spec.loader is not None
        patch.setitem(sys.modules, "shop", module_from_spec(spec))
        spec.loader.exec_module(sys.modules["shop"])
        with (running := Shop(cluster)).client:
            yield running


@pytest.mark.parametrize(("event", "rows"), [("c_call", []), ("c_return", ["tea"])])
def test_archiver_that_is_killed_around_its_commit_loses_nothing(shop: Shop, event: str, rows: list[str]) -> None:
    """The commit and the deletion are its only effects, and each is atomic."""
    shop.add_closed(event, "tea")
    command = [sys.executable, "-c", KILLED_ARCHIVER, shop.url, event]
    assert subprocess.run(command, cwd=shop.cluster.directory, check=False).returncode == -signal.SIGKILL
    assert shop.archived(event) == rows
    assert [shop.archive(), shop.archive()] == [1, 0]
    assert shop.archived(event) == ["tea"]


def test_orders_that_change_after_the_query_are_not_deleted(shop: Shop) -> None:
    for key in ("changed", "reopened", "recreated", "deleted"):
        shop.add_closed(key, "old")

    class SlowConnection(sqlite3.Connection):
        def commit(self) -> None:
            super().commit()
            shop.update("changed", "open", "old")
            shop.update("reopened", "open", "new")
            assert shop.archive() == 2, "a second archiver overtakes the first"
            shop.update("changed", "closed", "new")
            shop.add_closed("recreated", "new")

    assert [shop.archive(SlowConnection), shop.archive()] == [0, 2]
    assert shop.archived("changed") == shop.archived("recreated") == ["old", "new"]
    assert shop.archived("deleted") == ["old"]
    assert shop.client.get(shop.code.Order, "reopened").details == "new"


def test_archiver_frees_a_quota_whose_headroom_is_used_up(shop: Shop) -> None:
    # A write that starts below the quota is accepted, so the last order also fills the headroom.
    orders = {f"order-{number}": "x" * size for number, size in enumerate([12_000] * 60 + [QUOTA_BYTES // 2])}
    for key, details in orders.items():
        shop.add_closed(key, details)
    assert shop.used_bytes() > 9 / 8 * QUOTA_BYTES
    assert shop.archive() == len(orders)
    assert all(shop.archived(key) == [details] for key, details in orders.items())
    shop.client.run(shop.code.place_order, "next", "x" * 12_000)
