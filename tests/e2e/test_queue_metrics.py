"""A node exports the metrics of the queues that real clients use, and shows their names only to observers."""

from __future__ import annotations

import pytest
from prometheus_client.parser import text_string_to_metric_families

import quorate
from quorate.common.security.local_token import LOCAL_TOKEN_FILE
from tests.support.conformance.drivers import DRIVERS
from tests.support.e2e.cluster import Node, eventually
from tests.support.e2e.doors import send
from tests.support.fixtures.process_cluster import MakeCluster

NAME = 'mail/"秘密"\n'


@quorate.activity
def send_receipt() -> None: ...


def scrape(node: Node, metric: str, token: str = "") -> dict[tuple[str, ...], float]:
    """Return the samples of a metric that are not 0, by their label values."""
    families = text_string_to_metric_families(send(node, "admin", "GET", "/metrics", token=token)[1].decode())
    samples = [sample for family in families if family.name == metric for sample in family.samples]
    return {(*sample.labels.values(),): sample.value for sample in samples if sample.value}


@pytest.mark.parametrize("is_anonymous", [False, True])
def test_queue_metrics(make_cluster: MakeCluster, is_anonymous: bool) -> None:
    settings = {"etcd": {"bcrypt_cost": 4}, "optional_credentials": ["admin"] if is_anonymous else []}
    cluster = make_cluster(1, settings, services=["etcd"]).start()
    [node] = cluster.nodes
    with quorate.Client(str(node.config.listen["etcd"])) as client:
        queue = client.queue(NAME)
        queue.put_many([1, 2])
        queue.options(delay=3600).submit(send_receipt)
        with queue.get():
            counts = {(NAME, "waiting"): 1, (NAME, "delayed"): 1, (NAME, "in_flight"): 1}
            eventually(lambda: scrape(node, "quorate_queue_jobs") == counts, "the jobs are counted")
            assert not scrape(node, "quorate_queue_unattended_seconds")
            queue.submit(send_receipt)
            for metric in ("quorate_queue_unattended_seconds", "quorate_queue_oldest_age_seconds"):
                eventually(lambda: (NAME,) in scrape(node, metric), metric)  # noqa: B023
    assert "秘密".encode() not in send(node, "etcd", "GET", "/metrics")[1]

    DRIVERS["etcd"](cluster).close_clients()  # This enables authentication.
    label = "(other)" if is_anonymous else NAME
    token = "" if is_anonymous else (node.data / LOCAL_TOKEN_FILE).read_text().strip()
    counts = {(label, "waiting"): 2, (label, "delayed"): 1}
    eventually(lambda: scrape(node, "quorate_queue_jobs", token) == counts, "the jobs are counted")
    assert "秘密".encode() not in send(node, "admin", "GET", "/metrics")[1]
