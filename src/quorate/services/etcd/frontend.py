"""The etcd door of one node: gRPC calls around a replicated store.

Turns.  Handlers are called as requests are read from the sockets.  What they want of the cluster gathers, and goes to
the group once at the end of the turn, in `_turn`: all commands in one submission, all linearizable reads behind one
barrier.  The gRPC server writes what was answered in a turn in one write for each connection.

The parts.  `kv` checks and forwards calls on keys; `submissions` and `reads` bring commands and reads to their answers;
`watching` and `leases` keep what these calls leave behind; `members` and `cluster_calls` tell clients where they are;
`elections` are clients of all these; `leaders` sees to calls that want a leader, and `auth` knows users, and what they
may do.  `gateway` has all of it as JSON over HTTP, on the same port.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from quorate.consensus.api.replica import Leadership, NodeId
from quorate.net.grpc.api import Call, Method, ServerOptions, Streaming, Unary
from quorate.net.grpc.server.server import GrpcServer
from quorate.net.http1.server import HttpOptions, HttpServer
from quorate.services.api import DoorConfig, Group, Refused
from quorate.services.etcd.auth.authenticator import Callers
from quorate.services.etcd.auth.passwords import Passwords
from quorate.services.etcd.auth.tokens import Tokens
from quorate.services.etcd.browse import EtcdShowcase
from quorate.services.etcd.common.config import ADMIN_METHOD, EtcdOptions
from quorate.services.etcd.common.response_header import HeaderWriter, cluster_number, member_number
from quorate.services.etcd.gateway.gateway import Gateway
from quorate.services.etcd.gateway.http_endpoints import Pages
from quorate.services.etcd.gateway.metrics import EtcdMetrics
from quorate.services.etcd.lease import LeaseKeeper
from quorate.services.etcd.pipeline.proposer import Waiter
from quorate.services.etcd.pipeline.read_queue import Reads
from quorate.services.etcd.pipeline.write_queue import Submissions
from quorate.services.etcd.rpc.audit_interceptor import audited
from quorate.services.etcd.rpc.auth import AuthCalls
from quorate.services.etcd.rpc.auth_interceptor import Gate
from quorate.services.etcd.rpc.auto_compaction import Compacting
from quorate.services.etcd.rpc.cluster import ClusterCalls
from quorate.services.etcd.rpc.health import HealthWatch, check_health
from quorate.services.etcd.rpc.kv import KeyCalls
from quorate.services.etcd.rpc.lock_election import Elections
from quorate.services.etcd.rpc.maintenance import ETCD_VERSION, Maintenance
from quorate.services.etcd.rpc.member_info import Members
from quorate.services.etcd.rpc.observer_interceptor import restrict_observers
from quorate.services.etcd.rpc.require_leader import LeaderWanted
from quorate.services.etcd.rpc.revision_times import RevisionTimes
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.store import Store
from quorate.services.etcd.watch import Watching

GRPC_OVERHEAD_BYTES: Final = 512 << 10
"""gRPC takes messages this much larger than the largest command; what lies between is "request is too large"."""
MAX_STREAMS: Final = 10_000
"""Of one connection.  Some clients open one for each watch (jetcd), and etcd takes any number: beyond it, all calls of
the connection would wait for watches to end."""
HTTP_KEEP_ALIVE_S: Final = 300.0
HTTP_REQUEST_S: Final = 60.0
HTTP_DRAIN_S: Final = 300.0
"""For a client to take one answer, or one event of a watch: it may do something about each."""
DRAIN_S: Final = 1.0
"""When the node stops, all that can be answered is; this is for clients that are in the middle of a request."""
SWEEP_VERSIONS: Final = 250
SWEEP_INTERVAL_S: Final = 0.005
"""A step of so many versions so often returns the memory of a million in half a minute.

Tombstones take longest, about 12 us each.
"""


class EtcdDoor:
    """`quorate.services.api.Door` for etcd's v3 API."""

    def __init__(self, store: Store, group: Group, config: DoorConfig, options: EtcdOptions, tokens: Tokens) -> None:
        self._store = store
        self._config = config
        self._options = options
        self._turn_is_due = False
        self._sweeping: asyncio.TimerHandle | None = None
        cluster, own = config.cluster_id, group.node_id
        self._header = HeaderWriter(cluster_number(cluster), member_number(cluster, own))
        self._header.set_term(group.leadership.generation)
        self._tokens = tokens
        self._callers = Callers(store, tokens, group.now_ms())
        assert config.cluster is not None
        self._gate = Gate(self._callers, group, config.cluster)
        self._passwords = Passwords(options.bcrypt_cost, group.random)
        # As etcd: the option, and two election timeouts.
        timeout_ms = options.request_timeout_ms + config.margin_ms
        self._reads = Reads(store, group, self._header, self._callers, timeout_ms, self._schedule_turn)
        self._submissions = Submissions(
            group,
            self._header,
            self._callers,
            options.max_request_bytes,
            timeout_ms,
            self._schedule_turn,
            self._complete,
        )
        self._watching = Watching(store, self._header, self._callers, options)
        self._leases = LeaseKeeper(
            store, group, self._submissions, self._reads, self._header, self._callers, config.margin_ms, timeout_ms
        )
        self._compacting = Compacting(store, group, self._submissions, options.history_ms, options.max_request_bytes)
        self._times = RevisionTimes()
        self._showcase = EtcdShowcase(store, self._times, self._watching, self._submissions.propose)
        self._leaders = LeaderWanted(group, config.margin_ms // 2)
        members = Members(config.cluster, cluster, "http" if config.credentials is None else "https")
        self._maintenance = Maintenance(
            *(store, group, config.cluster, members, self._submissions, self._header), options.max_request_bytes
        )
        methods = self._methods(ClusterCalls(config.cluster, members, self._header))
        max_message_bytes = options.max_request_bytes + GRPC_OVERHEAD_BYTES
        self._metrics = EtcdMetrics(
            store, group, self._submissions, self._header, config.figures, ETCD_VERSION, options.quota_bytes
        )
        pages = Pages(group, ETCD_VERSION, self._maintenance.alarms, self._read_nothing, self._metrics.render)
        gateway = Gateway(methods, pages.by_path(), max_message_bytes, options.max_txn_ops)
        http = HttpOptions(
            max_connections=config.max_connections,
            max_body_bytes=2 * max_message_bytes,  # base64 and names
            keep_alive_s=HTTP_KEEP_ALIVE_S,
            request_s=HTTP_REQUEST_S,
            answer_s=None,
            drain_s=HTTP_DRAIN_S,
            answers_half_closed=False,
        )
        self._server = self._metrics.server = GrpcServer(
            methods,
            ServerOptions(
                max_message_bytes=max_message_bytes,
                max_connections=config.max_connections,
                max_streams=MAX_STREAMS,
                max_unread_bytes=config.max_unread_bytes,
                drain_s=DRAIN_S,
            ),
            config.turns,
            HttpServer(gateway.answer, http, config.turns),
        )

    def _read_nothing(self, call: Call) -> None:
        """Answer once a linearizable read could be."""
        self._reads.add(call, None, lambda _: Result(self._store.revision, b""), 0)

    def _methods(self, cluster: ClusterCalls) -> Mapping[str, Method]:
        keys = KeyCalls(self._store, self._submissions, self._reads, self._options.max_txn_ops)
        users = AuthCalls(
            self._store, self._callers, self._tokens, self._passwords, self._submissions, self._reads, self._header
        )
        leases = self._leases
        unary = {
            **keys.methods(),
            **self._maintenance.unary(),
            **users.methods(),
            ADMIN_METHOD: lambda call, _: call.reply(self._config.admin.encode()),
            "/etcdserverpb.Lease/LeaseGrant": leases.grant,
            "/etcdserverpb.Lease/LeaseRevoke": leases.revoke,
            "/etcdserverpb.Lease/LeaseTimeToLive": leases.time_to_live,
            "/etcdserverpb.Lease/LeaseLeases": leases.leases,
            "/grpc.health.v1.Health/Check": check_health,
        }
        streaming = {
            "/etcdserverpb.Watch/Watch": self._watching.open,
            "/etcdserverpb.Lease/LeaseKeepAlive": leases.open_keep_alive,
            "/grpc.health.v1.Health/Watch": HealthWatch,
            **cluster.methods(),
            **self._maintenance.streaming(),
        }
        leaders, gate = self._leaders, self._gate
        methods: Mapping[str, Method] = {
            **{path: Unary(leaders.unary(gate.unary(path, handle))) for path, handle in unary.items()},
            **{path: Streaming(leaders.streaming(gate.streaming(path, open_))) for path, open_ in streaming.items()},
        }
        methods = audited(methods, self._config.audit, self._callers.principal, gate.principal)
        elections = Elections(methods).methods()
        methods = {**methods, **{path: Streaming(leaders.streaming(open_)) for path, open_ in elections.items()}}
        # Without TLS no client has a certificate, so requests skip the check.
        return methods if self._config.credentials is None else restrict_observers(methods, self._config.audit)

    # --- the node's side -----------------------------------------------------------------------

    async def start(self) -> None:
        await self._server.start(self._config.host, self._config.port, self._config.credentials, start_serving=False)

    async def open(self) -> None:
        await self._server.start_serving()

    async def stop(self) -> None:
        if self._sweeping is not None:
            self._sweeping.cancel()
        self._submissions.stop()
        self._reads.stop()
        self._leaders.stop()
        self._passwords.stop()
        await self._server.stop()

    @property
    def port(self) -> int:
        """Where it listens; of interest where the settings leave it to the system."""
        return self._server.port

    def tick(self, now_ms: int) -> None:
        self._callers.tick(now_ms)
        self._submissions.tick(now_ms)
        self._reads.tick(now_ms)
        self._leases.tick(now_ms)
        self._watching.tick(now_ms)
        self._leaders.tick(now_ms)
        self._compacting.tick(now_ms)
        self._times.note(self._store.revision, self._store.time_ms)
        if self._sweeping is None:
            self._sweep()

    def _sweep(self) -> None:
        """Give back what compactions have forgotten, a step at a time."""
        more = self._store.sweep(SWEEP_VERSIONS)
        self._sweeping = asyncio.get_running_loop().call_later(SWEEP_INTERVAL_S, self._sweep) if more else None

    def summary(self) -> dict[str, int]:
        return {
            "connections": self._server.connections(),
            "requests": self._submissions.count + self._reads.count,
            "in_flight": self._submissions.outstanding() + self._reads.outstanding(),
            "watches": self._watching.count(),
            "tracked_leases": self._leases.count(),
            "alarm": int(self._store.has_alarm(self._options.max_request_bytes) or bool(self._store.alarms)),
            "raised_alarms": len(self._store.alarms),
        }

    def showcase(self) -> EtcdShowcase:
        return self._showcase

    def expire(self, leases: Iterable[int]) -> None:
        """As if these leases had not been heard from for their TTL.  Only on the leader."""
        self._leases.expire(leases)

    # --- turns ---------------------------------------------------------------------------------

    def _schedule_turn(self) -> None:
        if not self._turn_is_due:
            self._turn_is_due = True
            asyncio.get_running_loop().call_soon(self._turn)

    def _turn(self) -> None:
        self._turn_is_due = False
        self._submissions.submit()
        self._reads.submit()

    def _complete(self, call: Call, result: Result) -> None:
        self._reads.complete(call, self._store.complete(result))

    # --- the group's side ----------------------------------------------------------------------

    def applied(self, results: Sequence[Result], waiters: Sequence[Waiter] | None) -> None:
        if waiters is not None:
            self._submissions.applied(results, waiters)
        self._watching.advance()
        self._leases.applied()

    def refused(self, waiters: Sequence[Waiter], why: Refused) -> None:
        self._submissions.refused(waiters, why)

    def lost(self, waiters: Sequence[Waiter]) -> None:
        self._submissions.lost(waiters)

    def relieved(self) -> None:
        self._submissions.relieved()

    def restored(self) -> None:
        self._watching.restored()
        self._leases.restored()

    def leadership_changed(self, leadership: Leadership) -> None:
        self._header.set_term(leadership.generation)
        self._submissions.leadership_changed(leadership)
        self._leases.leadership_changed(leadership)
        self._reads.retry()

    def told(self, sender: NodeId, note: bytes) -> None:
        self._leases.told(sender, note)
