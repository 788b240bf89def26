"""Which modules are compiled, and why the others are not.

Left out, though a node spends time in them:

- Definitions of `msgspec.Struct`: it reads the annotations when a class is made, and mypyc does not keep them.
- `consensus`: its work is once for an entry, which holds hundreds of commands; and subclasses narrow the types of
  attributes, for which mypyc has no layout.
- `net.http2.headers`, `net.grpc.server.request_headers`: they make objects without calling `__init__`, which mypyc's
  classes cannot. A connection decodes each header block once and remembers it.
- Classes that have subclasses in modules that are not compiled, like the stores of services, and protocols of
  `typing` that others name as a base, like those of `net.grpc.api`.
- `net.http1.server`: what h11 declares as bytes is often a bytearray, for which compiled code raises TypeError; and
  an `await` in a `finally` raised an exception there that had been dealt with long before.
- `services.objects.frontend`, `http` and most of `workers`: calls at the leader gained less than a tenth with
  them, and there was three times as much C for that group.
- Everything that is not on the way of a request.

Compiled code believes mypy, and mypy forgets that a method can change an attribute.  After `self.next = None` and
`self.go()` it takes `self.next` for None, and where that is read compiled code raises TypeError for anything else.
mypy's `warn_unreachable` names most such places, so it is on for these packages.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

GROUPS: Final[Mapping[str, tuple[str, ...]]] = MappingProxyType(
    {
        "quorate_net": (
            "quorate.net.framing",
            "quorate.net.grpc.framing",
            "quorate.net.grpc.server.call",
            "quorate.net.grpc.server.connection",
            "quorate.net.grpc.server.large_responses",
            "quorate.net.grpc.server.server",
            "quorate.net.http1.fast_path",
            "quorate.net.http2.connection",
            "quorate.net.http2.events",
            "quorate.net.http2.flow_control",
            "quorate.net.http2.frame_reader",
            "quorate.net.http2.frames",
            "quorate.net.http2.limits",
            "quorate.net.peer.transport",
            "quorate.net.server.input_scheduler",
            "quorate.net.server.output_budget",
        ),
        "quorate_node": (
            "quorate.node.replication.driver",
            "quorate.node.replication.group",
            "quorate.node.replication.outbox",
            "quorate.node.replication.proposals",
            "quorate.services.etcd.common.response_header",
            "quorate.services.etcd.mvcc.keyspace",
            "quorate.services.etcd.mvcc.lazy_delete",
            "quorate.services.etcd.mvcc.revision_log",
            "quorate.services.etcd.mvcc.size_accounting",
            "quorate.services.etcd.pipeline.read_queue",
            "quorate.services.etcd.pipeline.write_queue",
            "quorate.services.etcd.rpc.kv",
            "quorate.services.etcd.rpc.require_leader",
            "quorate.services.zookeeper.store.bulk_children",
            "quorate.services.zookeeper.store.multi",
            "quorate.services.zookeeper.store.tree",
            "quorate.wire.etcd.fast_encode",
        ),
        "quorate_objects": (
            "quorate.objects.protocol.pipe",
            "quorate.services.common.sorted_keys",
            "quorate.services.objects.execution.call_queues",
            "quorate.services.objects.execution.deadlines",
            "quorate.services.objects.execution.leader_forwarder",
            "quorate.services.objects.execution.quota",
            "quorate.services.objects.execution.read_only_calls",
            "quorate.services.objects.execution.request_ids",
            "quorate.services.objects.execution.speculative_state",
            "quorate.services.objects.store.table",
            "quorate.services.objects.workers.client",
        ),
    }
)
"""Name of a shared library -> its modules.  Several, so that several processors make them."""

PARTS: Final = (
    "_version.py",
    "errors.py",
    "compilation",
    "consensus",
    "net",
    "node",
    "objects",
    "runtime",
    "security",
    "serialization",
    "services",
    "storage",
    "wire",
)
"""Of the package: what the machine code is made of and by.  Constants and types of all that these modules import are
in it too."""
