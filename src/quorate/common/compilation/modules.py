"""Lists the modules that mypyc compiles, and explains why the others are excluded.

These are excluded from `MODULE_GROUPS` although a node spends time in them:

- Definitions of `msgspec.Struct`. msgspec reads the annotations when a class is created, and mypyc does not keep them.
- `consensus`. It works once per entry, and an entry holds hundreds of commands. Even a sequential writer gains nothing
  measurable, because it waits mostly for wake-ups and syncs.
- `net.http2.headers` and `net.grpc.server.request_headers`. They create objects without calling `__init__`, which
  mypyc's classes do not support. A connection decodes each header block only once and caches it.
- Classes with subclasses in uncompiled modules, such as the services' stores, and `typing` protocols that are used as
  base classes, such as those in `net.grpc.api`.
- Exceptions whose base class is one of our uncompiled exceptions. mypyc 2.5 stores their `__dict__` and their weak
  references in the same field, which crashes the garbage collector.
- `net.http1.server`. Values that h11 declares as `bytes` are often a `bytearray`, for which compiled code raises
  `TypeError`. Also, an `await` in a `finally` block can re-raise an exception that was handled long before.
- The router, the HTTP API and the supervisor in `services.objects`. Compiling them makes calls at the leader less
  than 10% faster, and triples the amount of C in that group.

Everything that is not on the request path is excluded too.

Compiled code trusts mypy's inferred types, and mypy ignores that a method call can change an attribute. After
`self.next = None` and `self.go()`, it assumes that `self.next` is still `None`, and compiled code raises `TypeError` if
it reads any other value. mypy's `warn_unreachable` finds most such places, so it is enabled for these packages.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

MODULE_GROUPS: Final[Mapping[str, tuple[str, ...]]] = MappingProxyType(
    {
        "quorate_net": (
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
            "quorate.net.server.request_metrics",
            "quorate.common.runtime.deadlines",
            "quorate.common.runtime.fair_share",
            "quorate.common.runtime.framing",
            "quorate.common.runtime.histogram",
            "quorate.common.runtime.memory",
            "quorate.common.runtime.scheduler",
            "quorate.common.runtime.token_bucket",
        ),
        "quorate_node": (
            "quorate.node.replication.admission",
            "quorate.node.replication.driver",
            "quorate.node.replication.group",
            "quorate.node.replication.history_check",
            "quorate.node.replication.outbox",
            "quorate.node.replication.proposals",
            "quorate.node.sharding.local_log",
            "quorate.services.etcd.common.response_header",
            "quorate.services.etcd.mvcc.compaction",
            "quorate.services.etcd.mvcc.encoding",
            "quorate.services.etcd.mvcc.keyspace",
            "quorate.services.etcd.mvcc.range",
            "quorate.services.etcd.mvcc.range_cache",
            "quorate.services.etcd.mvcc.restore",
            "quorate.services.etcd.mvcc.revision_log",
            "quorate.services.etcd.pipeline.read_queue",
            "quorate.services.etcd.pipeline.validation",
            "quorate.services.etcd.pipeline.write_queue",
            "quorate.services.etcd.rpc.kv",
            "quorate.services.etcd.rpc.require_leader",
            "quorate.services.etcd.store.txn",
            "quorate.services.etcd.watch.event_batch",
            "quorate.services.etcd.watch.responses",
            "quorate.net.wire.etcd.fast_encode",
        ),
        "quorate_zookeeper": (
            "quorate.services.zookeeper.frontend",
            "quorate.services.zookeeper.server.connection",
            "quorate.services.zookeeper.server.reply_queue",
            "quorate.services.zookeeper.server.request_buffer",
            "quorate.services.zookeeper.server.scheduler",
            "quorate.services.zookeeper.server.stats",
            "quorate.services.zookeeper.server.storage_quota",
            "quorate.services.zookeeper.server.watches",
            "quorate.services.zookeeper.server.write_batcher",
            "quorate.services.zookeeper.store.acls",
            "quorate.services.zookeeper.store.bulk_children",
            "quorate.services.zookeeper.store.frequent_writes",
            "quorate.services.zookeeper.store.multi",
            "quorate.services.zookeeper.store.permissions",
            "quorate.services.zookeeper.store.subtree_quotas",
            "quorate.services.zookeeper.store.tree",
        ),
        "quorate_objects": (
            "quorate.objects.protocol.pipe",
            "quorate.services.common.sorted_keys",
            "quorate.services.common.table",
            "quorate.services.objects.eventual.call_queues",
            "quorate.services.objects.eventual.merkle",
            "quorate.services.objects.eventual.table",
            "quorate.services.objects.eventual.writer",
            "quorate.services.objects.execution.call_queues",
            "quorate.services.objects.execution.quota",
            "quorate.services.objects.execution.read_gate",
            "quorate.services.objects.execution.read_only_calls",
            "quorate.services.objects.execution.speculative_state",
            "quorate.services.objects.routing.leader_forwarder",
            "quorate.services.objects.routing.locator",
            "quorate.services.objects.routing.reads",
            "quorate.services.objects.store.indexes",
            "quorate.services.objects.store.locks",
            "quorate.services.objects.transactions.attempt",
            "quorate.services.objects.transactions.prefetch",
            "quorate.services.objects.workers.client",
            "quorate.services.objects.workers.fair_queue",
            "quorate.services.objects.workers.pool",
        ),
    }
)
"""Maps the name of each shared library to its modules. There are several so that they can be built in parallel."""

SOURCE_PATHS: Final = (
    "_stored_names.py",
    "_version.py",
    "errors.py",
    "common",
    "consensus",
    "crdt",
    "net",
    "node",
    "objects",
    "services",
    "storage",
    "values",
)
"""The files and subpackages that the build depends on. They include everything that the compiled modules import,
because imported constants and types become part of the machine code.
"""

SIMULATOR_GROUPS: Final[Mapping[str, tuple[str, ...]]] = MappingProxyType(
    {
        "quorate_simulator_runtime": (
            "quorate.simulation.invariants.common",
            "quorate.simulation.invariants.durable_log",
            "quorate.simulation.invariants.elections",
            "quorate.simulation.invariants.follower_reads",
            "quorate.simulation.invariants.leader_reads",
            "quorate.simulation.invariants.observer",
            "quorate.simulation.invariants.paxos",
            "quorate.simulation.invariants.paxos_common",
            "quorate.simulation.invariants.raft",
            "quorate.simulation.invariants.state_hash",
            "quorate.simulation.invariants.zab",
            "quorate.simulation.runtime.cpu_cost",
            "quorate.simulation.runtime.disk",
            "quorate.simulation.runtime.handle",
            "quorate.simulation.runtime.loop",
            "quorate.simulation.runtime.machine",
            "quorate.simulation.runtime.network",
            "quorate.simulation.runtime.scheduler",
            "quorate.simulation.runtime.sockets",
        ),
        "quorate_simulator_consensus": (
            "quorate.consensus.common.base_follower",
            "quorate.consensus.common.base_leader",
            "quorate.consensus.common.base_replica",
            "quorate.consensus.common.config_history",
            "quorate.consensus.common.election_timeout",
            "quorate.consensus.common.log_state",
            "quorate.consensus.common.pre_vote",
            "quorate.consensus.common.progress",
            "quorate.consensus.common.read_index",
            "quorate.consensus.common.state",
            "quorate.consensus.paxos.candidate",
            "quorate.consensus.paxos.follower",
            "quorate.consensus.paxos.leader",
            "quorate.consensus.paxos.replica",
            "quorate.consensus.paxos.state",
            "quorate.consensus.raft.candidate",
            "quorate.consensus.raft.follower",
            "quorate.consensus.raft.leader",
            "quorate.consensus.raft.replica",
            "quorate.consensus.raft.state",
            "quorate.consensus.zab.discovery",
            "quorate.consensus.zab.follower",
            "quorate.consensus.zab.leader",
            "quorate.consensus.zab.looking",
            "quorate.consensus.zab.replica",
            "quorate.consensus.zab.state",
        ),
        "quorate_simulator_node": (
            "quorate.net.peer.connection",
            "quorate.net.peer.listener",
            "quorate.node.dispatcher",
            "quorate.node.monitoring.stall_detector",
            "quorate.node.node",
            "quorate.node.storage.disk_space",
            "quorate.node.replication.quiescence",
            "quorate.storage.snapshots",
            "quorate.storage.wal.format",
            "quorate.storage.wal.log",
            "quorate.storage.wal.retention",
            "quorate.storage.wal.sync_policy",
        ),
        "quorate_simulator_zookeeper": (
            "quorate.checking.search",
            "quorate.client.zookeeper.client",
            "quorate.client.zookeeper.connection",
            "quorate.services.common.expiry",
            "quorate.services.zookeeper.store.store",
            "quorate.simulation.workloads.zookeeper.observed_store",
            "quorate.net.wire.zookeeper.jute",
        ),
        "quorate_simulator_etcd": (
            "quorate.checking.etcd.model",
            "quorate.checking.etcd.order",
            "quorate.checking.etcd.revision_bounds",
            "quorate.checking.etcd.watches",
            "quorate.net.grpc.client.connection",
            "quorate.services.etcd.frontend",
            "quorate.services.etcd.store.checksum",
            "quorate.services.etcd.store.store",
            "quorate.services.etcd.watch.manager",
            "quorate.services.etcd.watch.range_index",
            "quorate.services.etcd.watch.sender",
            "quorate.simulation.workloads.etcd.observed_store",
        ),
    }
)
"""Like `MODULE_GROUPS`, for the further modules that `quorate compile --simulator` compiles. Nodes never load them.

A simulated node has few requests, so its batches are tiny and the code that runs once per entry or message dominates.
The same restrictions apply. The logs and quorum rules in `consensus` are excluded, because replica states narrow the
types of those attributes, which mypyc allows only for uncompiled classes.

To judge a change to this list, check that `bench/simulation.py` prints the same digests
with and without `--source`.
"""
