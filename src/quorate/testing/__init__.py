"""Disposable Quorate servers and clusters for application tests (docs/guides/testing.md).

`quorate.Server` (in `server`, the module to read first) runs one node in the current process.
`quorate.testing.Cluster` runs three processes that a test can kill and partition. They are available as the
pytest fixtures `quorate_server` and `quorate_cluster`, and for unittest through `ServerTestCase` and `ClusterTestCase`.
`local_objects` has the helpers for testing an object without a server.
"""

from quorate.net.port_reservation import loopback_ports
from quorate.testing.cluster import Cluster, Partition
from quorate.testing.local_objects import ScheduledTask, as_caller, scheduled_tasks
from quorate.testing.outbound import CapturedRequest, Outbound, Response
from quorate.testing.unittest_cases import ClusterTestCase, ServerTestCase

__all__ = [
    "CapturedRequest",
    "Cluster",
    "ClusterTestCase",
    "Outbound",
    "Partition",
    "Response",
    "ScheduledTask",
    "ServerTestCase",
    "as_caller",
    "loopback_ports",
    "scheduled_tasks",
]
