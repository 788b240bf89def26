"""Tests that no node's console shows two leaders of one group while a real cluster replaces its leader."""

from __future__ import annotations

import os
import signal

import pytest
from playwright.sync_api import expect

from quorate.testing import Cluster
from tests.support.cli.runner import run_cli
from tests.support.e2e import bank
from tests.support.e2e.browser import chromium
from tests.support.e2e.cluster import READY_TIMEOUT_S, eventually
from tests.support.marks import soak

pytestmark = [pytest.mark.processes, pytest.mark.needs("chromium")]

RECORD_CONTRADICTIONS = r"""() => {
    window.contradictions = [];
    new MutationObserver(() => {
        const rows = [...document.querySelectorAll("tr[data-key]")];
        for (const chip of document.querySelectorAll(".machine .led")) {
            const node = `Node ${chip.closest(".machine").dataset.key}`, claim = chip.textContent;
            const led = rows.filter((row) => row.cells[1].textContent === node).map((row) => row.dataset.key);
            const services = claim.match(/etcd|zookeeper|consul|objects/g) ?? [];
            const count = services.length + Number(claim.match(/\d+/) ?? 0);
            if (count !== led.length || services.some((name) => !led.includes(name)))
                contradictions.push(`${node}: ${claim}, but the table has [${led}]`);
        }
    }).observe(document.body, { subtree: true, childList: true, characterData: true });
}"""
"""After each render, compares the nodes' cards with the table, which has one leader for each group."""


@pytest.mark.parametrize(
    ("fault", "shards"), [("partition", 1), *soak(("partition", 4), ("SIGSTOP", 4), ("SIGKILL", 4))]
)
def test_each_group_has_at_most_one_leader_during_a_failover(fault: str, shards: int) -> None:
    with Cluster(objects=bank.__file__ if shards > 1 else None) as cluster, chromium() as browser:
        admins = [str(node.config.listen.admin) for node in cluster._nodes]
        old = cluster.leader()
        if shards > 1:
            reshard = ("shard", "reshard", "--shards", str(shards), "--endpoint", admins[0])
            eventually(lambda: run_cli("", *reshard).returncode == 0, "the objects are sharded")
        own, other = pages = [browser.new_page(locale="en-GB") for _ in range(2)]
        for page, admin in zip(pages, (admins[old], admins[old - 1]), strict=True):
            page.goto(f"http://{admin}/")
            page.evaluate(RECORD_CONTRADICTIONS)
        other.locator(".machine .led", has_text="etcd").first.wait_for()
        if fault == "partition":
            cluster.isolate(old)
        else:
            os.kill(own.request.get(f"http://{admins[old]}/status").json()["pid"], signal.Signals[fault])
        successor = other.locator(f".machine:not([data-key='{old}']) .led", has_text="etcd")
        expect(successor).to_have_count(1, timeout=READY_TIMEOUT_S * 1000)
        if fault == "partition":
            expect(own.locator(f".machine[data-key='{old}'] .led")).to_have_count(0, timeout=READY_TIMEOUT_S * 1000)
        assert [page.evaluate("contradictions") for page in pages] == [[], []]
