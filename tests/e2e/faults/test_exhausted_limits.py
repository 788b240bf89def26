"""Checks what clients, the log and `quorate doctor` say when real nodes run out of descriptors or connections."""

from __future__ import annotations

import resource
import socket
from contextlib import ExitStack

import pytest

import quorate
from tests.support.deadlines import scaled
from tests.support.e2e import sized_documents
from tests.support.e2e.cluster import eventually
from tests.support.e2e.cluster import quorate as run
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

SEGMENT_BYTES = 1 << 19


def test_lack_of_descriptors_is_not_called_a_full_disk(make_cluster: MakeCluster) -> None:
    """Both nodes are needed for a quorum, so the healthy one rejects writes too, and must know why."""
    settings = {
        "objects": {"code": sized_documents.__file__},
        "storage": {"segment_bytes": SEGMENT_BYTES},
    }
    cluster = make_cluster(2, settings, services=["etcd", "consul", "objects"]).start()
    healthy, exhausted = cluster.nodes
    listen = healthy.config.listen
    with (
        quorate.Client(str(exhausted.config.listen["etcd"]), timeout=scaled(10)) as direct,
        quorate.Client(str(listen["etcd"]), timeout=scaled(10)) as indirect,
        quorate.Objects([f"http://{listen['objects']}"], timeout=scaled(3)) as objects,
    ):
        eventually(lambda: all(not node.get_json("/status")["conditions"] for node in cluster.nodes), "all is ready")
        direct.put("key", "value")
        limits = resource.prlimit(exhausted.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(exhausted.pid, resource.RLIMIT_NOFILE, (3, limits[1]))
        for client in (direct, indirect):
            with pytest.raises(quorate.Refused, match="too many open files"):
                for _ in range(100):
                    client.put("key", bytes(SEGMENT_BYTES // 16))
        with pytest.raises(quorate.QuorateError, match="too many open files"):
            objects.run(sized_documents.write_all, ["a", "b"], 1)
        assert "too many open files" in run("put", "key", "value", "--url", f"consul://{listen['consul']}").stderr
        output = cluster.command("doctor").stdout
        assert "node 1 is rejecting writes: it is out of file descriptors" in output and "is full" not in output
        exhausted.wait_for_log("out of file descriptors")
        resource.prlimit(exhausted.pid, resource.RLIMIT_NOFILE, limits)
        exhausted.wait_for_log("file descriptors are available again")
        direct.put("key", "value")
    assert "disk is full" not in exhausted.log_text()


def test_doctor_reports_a_reached_connection_limit(make_cluster: MakeCluster) -> None:
    services = ["zookeeper", "etcd", "consul"]
    cluster = make_cluster(1, {"limits": {"max_connections": 4}}, services=services).start()
    (node,) = cluster.nodes
    eventually(lambda: not node.get_json("/status")["conditions"], "the node has no conditions")
    with ExitStack() as stack:
        for service in services:
            for _ in range(5):
                stack.enter_context(socket.create_connection(node.config.listen[service]))
            node.wait_for_log(f"{service} has reached its connection limit of 4")
    output = cluster.command("doctor", "--json").stdout
    assert all(f"node 0 has reached its connection limit of 4 for {service}" in output for service in services)
