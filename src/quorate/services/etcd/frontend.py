"""The etcd frontend of one node: the gRPC and HTTP server in front of the replicated store.

This module creates the components of the frontend, builds the table of gRPC methods, and forwards the events of the
node and the consensus group to the components. The package docstring of `quorate.services.etcd` describes each
sub-package.

Requests are batched per event loop iteration. Handlers run as requests are read from the sockets, and only add work to
the read and write queues. At the end of the iteration, `_flush` hands all commands to the group in one submission, and
requests one read index for all linearizable reads. The gRPC server likewise sends the responses of an iteration with
one write per connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from quorate.common.runtime.memory import WATCHES
from quorate.common.runtime.scheduler import Priority, Worker
from quorate.common.runtime.steps import TURN_WORK, Steps
from quorate.common.security.required_credentials import ETCD_USER
from quorate.consensus.api.replica import Leadership, NodeId
from quorate.net.grpc.api import Call, Method, ServerOptions, StreamingMethod, UnaryMethod
from quorate.net.grpc.server.server import GrpcServer
from quorate.net.http1.rebinding import HostPolicy
from quorate.net.http1.server import HttpOptions, HttpServer
from quorate.net.wire.etcd.etcd_pb2 import AuthUserGetRequest
from quorate.net.wire.etcd.extensions import CERTIFICATE_USER_PATH, CHEAP_EMPTINESS_TESTS
from quorate.services.api import FrontendConfig, Group, RejectReason
from quorate.services.etcd.auth.authenticator import Authenticator
from quorate.services.etcd.auth.passwords import PasswordHasher
from quorate.services.etcd.auth.tokens import TokenProvider
from quorate.services.etcd.browse import EtcdBrowser
from quorate.services.etcd.common.config import ADMIN_METHOD, ETCD_REQUEST_BYTES, GRPC_OVERHEAD_BYTES, EtcdConfig
from quorate.services.etcd.common.response_header import HeaderWriter, etcd_cluster_id, etcd_member_id
from quorate.services.etcd.gateway.gateway import Gateway
from quorate.services.etcd.gateway.http_endpoints import HttpEndpoints
from quorate.services.etcd.gateway.metrics import EtcdMetrics
from quorate.services.etcd.lease import Lessor
from quorate.services.etcd.pipeline.proposer import Waiter
from quorate.services.etcd.pipeline.quota_policy import QuotaPolicy
from quorate.services.etcd.pipeline.range_streams import RANGE_STREAM_PATH, RangeStreams
from quorate.services.etcd.pipeline.read_queue import ReadQueue
from quorate.services.etcd.pipeline.write_queue import WriteQueue
from quorate.services.etcd.queue_metrics import QueueMetrics
from quorate.services.etcd.rpc.audit_interceptor import with_audit
from quorate.services.etcd.rpc.auth import AuthServer
from quorate.services.etcd.rpc.auth_interceptor import AuthInterceptor
from quorate.services.etcd.rpc.auto_compaction import AutoCompactor
from quorate.services.etcd.rpc.caller_interceptor import CallerInterceptor
from quorate.services.etcd.rpc.cluster import ClusterServer
from quorate.services.etcd.rpc.health import HealthServer
from quorate.services.etcd.rpc.kv import KvServer, limit_txn_size
from quorate.services.etcd.rpc.lock_election import LockElectionServer
from quorate.services.etcd.rpc.maintenance import ETCD_VERSION, MaintenanceServer
from quorate.services.etcd.rpc.member_info import MemberDirectory
from quorate.services.etcd.rpc.require_leader import RequireLeaderInterceptor
from quorate.services.etcd.rpc.revision_times import RevisionTimes
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.store import EtcdStore
from quorate.services.etcd.watch import WatchManager
from quorate.services.monitoring import GaugeSamples

MAX_STREAMS: Final = 10_000
"""Concurrent streams per connection. The limit is high because some clients (jetcd) open one stream per watch, and etcd
has no limit. Once it is reached, every new call on the connection has to wait for a watch to end.
"""
HTTP_KEEP_ALIVE_S: Final = 300.0
HTTP_REQUEST_TIMEOUT_S: Final = 60.0
HTTP_DRAIN_TIMEOUT_S: Final = 300.0
"""Time for a client to read one response or watch event. It is long because the client may process each before the
next.
"""
DRAIN_TIMEOUT_S: Final = 1.0
"""Grace period at shutdown for clients that are still sending a request. All pending calls have ended by then."""
COMPACTION_BATCH_SIZE: Final = 80
"""Versions freed in one step. Tombstones are the slowest, at about 12 us each."""


class EtcdFrontend:
    """Serves etcd's v3 API over gRPC and HTTP/JSON on one node.

    Implements `quorate.services.api.Frontend`.
    """

    def __init__(
        self, store: EtcdStore, group: Group, config: FrontendConfig, options: EtcdConfig, tokens: TokenProvider
    ) -> None:
        self._store = store
        self._config = config
        self._options = options
        self._quota_policy = QuotaPolicy(
            store, config.quota, has_auto_compaction=options.auto_compaction_retention_s > 0
        )
        config.quota.measure = self._quota_policy.used_bytes
        self._flush_scheduled = False
        self._checked_auth_changes = store.auth_store.change_count
        """The auth store's change count when the permissions of open streams were last checked."""
        self._compactor = Worker(config.scheduler, Priority.BACKGROUND, self._compact)
        cluster_id, node_id = config.cluster_id, group.node_id
        self._header = HeaderWriter(etcd_cluster_id(cluster_id), etcd_member_id(cluster_id, node_id))
        self._header.set_term(group.leadership.term)
        self._tokens = tokens
        self._is_awaiting_users = False
        self._authenticator = Authenticator(store, tokens, group.now_ms(), config.connections.identify)
        assert config.cluster is not None
        self._auth_interceptor = AuthInterceptor(self._authenticator, group, config.cluster)
        self._passwords = PasswordHasher(options.bcrypt_cost, group.random)
        # As in etcd, the timeout is the configured value plus two election timeouts.
        timeout_ms = options.request_timeout_ms + config.lease_margin_ms
        self._read_queue = ReadQueue(
            store,
            group,
            self._header,
            self._authenticator,
            timeout_ms,
            self._schedule_flush,
            config.scheduler,
            config.memory,
            config.quota,
        )
        self._range_streams = RangeStreams(
            store, self._read_queue, self._header, self._authenticator, config.scheduler, config.memory.for_use(WATCHES)
        )
        self._max_request_bytes = config.limits.request_limit_bytes(ETCD_REQUEST_BYTES)
        self._write_queue = WriteQueue(
            group,
            self._header,
            self._authenticator,
            config.quota,
            self._quota_policy.admits_when_full,
            self._max_request_bytes,
            timeout_ms,
            self._schedule_flush,
            self._complete_write,
        )
        self._watch_manager = WatchManager(
            store,
            self._header,
            self._authenticator,
            options,
            self._max_request_bytes,
            config.scheduler,
            config.memory,
            config.quota,
        )
        self.lessor = Lessor(
            store,
            group,
            self._write_queue,
            self._read_queue,
            self._header,
            self._authenticator,
            config.lease_margin_ms,
            timeout_ms,
            config.scheduler,
        )
        self._auto_compactor = AutoCompactor(
            store, group, self._write_queue, options.auto_compaction_retention_s * 1_000, config.quota
        )
        self._revision_times = RevisionTimes(store.revision)
        self._browser = EtcdBrowser(
            store,
            self._revision_times,
            self._watch_manager,
            self._write_queue.propose,
            config.scheduler,
            group.wall_ms,
            group.random,
        )
        self._queue_metrics = QueueMetrics(store, group, config.scheduler)
        self._require_leader = RequireLeaderInterceptor(group, config.lease_margin_ms // 2)
        members = MemberDirectory(config.cluster, cluster_id, "http" if config.credentials is None else "https")
        self._maintenance = self._build_maintenance_server(group, members)
        self._health = HealthServer(config.is_disk_hung)
        self._callers = CallerInterceptor(
            self._build_methods(group, ClusterServer(config.cluster, members, self._header)),
            config.required_credentials,
            self._must_wait_for_users,
            config.audit,
            has_tls=config.credentials is not None,
        )
        self._metrics = EtcdMetrics(
            store, group, self._write_queue, self._header, config.metrics, ETCD_VERSION, config.quota
        )
        self._server = self._metrics.server = self._build_server(self._callers.methods, group)
        self._configure_fair_shares()

    def _configure_fair_shares(self) -> None:
        """Let the limits on connections and on watch memory tell clients apart, and evict the largest consumer."""
        config, store = self._config, self._store
        config.connections.has_authentication = lambda: store.auth_store.enabled
        watch_memory = config.memory.for_use(WATCHES)
        watch_memory.client_of, watch_memory.evict = config.connections.client_at, config.connections.evict

    def _build_server(self, methods: Mapping[str, Method], group: Group) -> GrpcServer:
        config, options, alarms = self._config, self._options, self._maintenance.active_alarms
        endpoints = HttpEndpoints(
            group, ETCD_VERSION, alarms, self._probe_read, self._metrics.render, config.unready_reason
        )
        max_message_bytes = self._max_request_bytes + GRPC_OVERHEAD_BYTES
        gateway = Gateway(
            methods,
            endpoints.handlers(),
            max_message_bytes,
            options.max_txn_ops,
            config.scheduler,
            config.request_metrics,
            # No address is protected by default, because the gateway refuses every POST from a web page.
            HostPolicy("etcd.allowed_hosts", options.allowed_hosts, config.is_own_host, addresses=()),
        )
        http_options = HttpOptions(
            max_connections=config.limits.max_connections,
            max_body_bytes=2 * max_message_bytes,  # allows for base64 and field names
            keep_alive_s=HTTP_KEEP_ALIVE_S,
            request_timeout_s=HTTP_REQUEST_TIMEOUT_S,
            response_timeout_s=None,
            drain_timeout_s=HTTP_DRAIN_TIMEOUT_S,
            allow_half_close=False,
            connections=config.connections,
        )
        return GrpcServer(
            methods,
            ServerOptions(
                max_message_bytes=max_message_bytes,
                max_connections=config.limits.max_connections,
                max_streams=MAX_STREAMS,
                max_unread_bytes=config.limits.max_output_buffer_bytes,
                drain_timeout_s=DRAIN_TIMEOUT_S,
                metrics=config.request_metrics,
            ),
            config.scheduler,
            config.memory,
            HttpServer(gateway.handle, http_options, config.scheduler, config.memory),
        )

    def _probe_read(self, call: Call) -> None:
        """Reply to `call` with an empty body as soon as a linearizable read is possible. Health checks use this."""
        self._read_queue.add_linearizable(call, None, lambda _: Result(self._store.revision, b""), 0)

    def _build_maintenance_server(self, group: Group, members: MemberDirectory) -> MaintenanceServer:
        config = self._config
        assert config.cluster is not None
        return MaintenanceServer(
            self._store, group, config.cluster, members, self._write_queue, self._header, config.quota, config.scheduler
        )

    def _build_methods(self, group: Group, cluster: ClusterServer) -> Mapping[str, Method]:
        """Return the handler of every gRPC method by path, wrapped in all interceptors but `CallerInterceptor`."""
        kv = KvServer(self._store, self._write_queue, self._read_queue, self._options.max_txn_ops)
        auth = AuthServer(
            self._store,
            self._authenticator,
            self._tokens,
            self._passwords,
            self._write_queue,
            self._read_queue,
            self._header,
        )
        lessor = self.lessor
        unary = {
            **kv.methods(),
            **self._maintenance.unary_methods(),
            **auth.methods(),
            ADMIN_METHOD: lambda call, _: call.reply(
                f"{self._config.admin_address} {self._config.cluster_id}".encode()
            ),
            CERTIFICATE_USER_PATH: lambda call, _: call.reply(
                AuthUserGetRequest(name=call.principal.name).SerializeToString() + CHEAP_EMPTINESS_TESTS
            ),
            "/etcdserverpb.Lease/LeaseGrant": lessor.grant,
            "/etcdserverpb.Lease/LeaseRevoke": lessor.revoke,
            "/etcdserverpb.Lease/LeaseTimeToLive": lessor.time_to_live,
            "/etcdserverpb.Lease/LeaseLeases": lessor.list_leases,
            "/grpc.health.v1.Health/Check": self._health.check,
        }
        streaming = {
            RANGE_STREAM_PATH: self._range_streams.open,
            "/etcdserverpb.Watch/Watch": self._watch_manager.open,
            "/etcdserverpb.Lease/LeaseKeepAlive": lessor.open_keep_alive,
            "/grpc.health.v1.Health/Watch": self._health.open_watch,
            **cluster.methods(),
            **self._maintenance.streaming_methods(),
        }
        require_leader, auth_interceptor = self._require_leader, self._auth_interceptor
        methods: Mapping[str, Method] = {
            **{
                path: UnaryMethod(require_leader.unary(auth_interceptor.unary(path, handle)))
                for path, handle in unary.items()
            },
            **{
                path: StreamingMethod(require_leader.streaming(auth_interceptor.streaming(path, open_stream)))
                for path, open_stream in streaming.items()
            },
        }
        methods = with_audit(
            methods,
            self._config.audit,
            self._authenticator.principal,
            auth_interceptor.principal,
            self._authenticator.watch_denial,
        )
        methods = limit_txn_size(methods, self._options.max_txn_ops)
        elections = LockElectionServer(
            methods, self._config.memory.for_use(WATCHES), lambda: group.now_ms() - self._store.time_ms
        ).methods()
        return {
            **methods,
            **{path: StreamingMethod(require_leader.streaming(open_stream)) for path, open_stream in elections.items()},
        }

    def _awaits_users(self) -> bool:
        return ETCD_USER in self._config.required_credentials.names and not self._store.auth_store.enabled

    def _must_wait_for_users(self, call: Call) -> bool:
        return self._awaits_users() and not self._auth_interceptor.is_operator(call)

    # --- called by the node --------------------------------------------------------------------

    async def start(self) -> None:
        config = self._config
        self._callers.start()
        await self._server.start(
            config.host, config.port, config.credentials, secondary=config.secondary_addresses, start_serving=False
        )

    async def open(self) -> None:
        await self._server.listener.start_serving()

    async def stop(self) -> None:
        self._compactor.cancel()
        self._write_queue.stop()
        self._read_queue.stop()
        self._require_leader.stop()
        self._passwords.stop()
        await self._server.stop()
        self._callers.stop()

    @property
    def port(self) -> int:
        """The port that the server listens on, which the operating system chooses if the configured port is 0."""
        return self._server.listener.port

    def tick(self, now_ms: int) -> None:
        was_awaiting_users, self._is_awaiting_users = self._is_awaiting_users, self._awaits_users()
        if self._is_awaiting_users and not was_awaiting_users:
            # Without authentication, open streams could use every key. The response to `AuthDisable` is flushed first.
            asyncio.get_running_loop().call_soon(self._config.connections.evict_all)
        self._authenticator.tick(now_ms)
        self._write_queue.tick(now_ms)
        self._read_queue.tick(now_ms)
        self._range_streams.tick()
        self.lessor.tick(now_ms)
        self._watch_manager.tick(now_ms)
        self._require_leader.tick(now_ms)
        self._health.tick()
        self._maintenance.abort_outdated_exports()
        self._auto_compactor.tick(now_ms)
        if not self._compactor.is_active and self._store.compact_step(COMPACTION_BATCH_SIZE):
            self._compactor.wake()

    def _compact(self) -> Steps[None]:
        while self._store.compact_step(COMPACTION_BATCH_SIZE):
            yield TURN_WORK

    def is_idle(self) -> bool:
        return self.lessor.is_idle() and not (self._write_queue.pending_count() or self._read_queue.pending_count())

    def stats(self) -> dict[str, int]:
        return {
            "connections": self._server.connection_count(),
            "requests": self._write_queue.proposed_count + self._read_queue.completed_count,
            "in_flight": self._write_queue.pending_count() + self._read_queue.pending_count(),
            "watches": self._watch_manager.watcher_count(),
            "tracked_leases": self.lessor.expiry.tracked_count(),
            "raised_alarms": len(self._store.alarms),
            "awaits_users": int(self._awaits_users()),
        }

    def gauge_samples(self, with_names: bool) -> GaugeSamples:
        return self._queue_metrics.samples(with_names)

    def data_browser(self) -> EtcdBrowser:
        return self._browser

    def expire(self, leases: Iterable[int]) -> None:
        """Expire `leases` as if their TTL had elapsed without a keep-alive. Has no effect on a follower."""
        self.lessor.expiry.expire(leases)

    # --- batching ------------------------------------------------------------------------------

    def _schedule_flush(self) -> None:
        if not self._flush_scheduled:
            self._flush_scheduled = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        """Submit the writes and reads that were queued during this event loop iteration."""
        self._flush_scheduled = False
        self._write_queue.flush()
        self._read_queue.flush()

    def _complete_write(self, call: Call, result: Result) -> None:
        """Pass an applied write to the read queue, which builds the rest of its response from the store."""
        self._read_queue.complete_write(call, self._store.build_response(result))

    # --- called by the consensus group ---------------------------------------------------------

    def on_applied(self, results: Sequence[Result], waiters: Sequence[Waiter] | None) -> None:
        self._quota_policy.on_applied(len(results), has_own_writes=bool(waiters))
        if waiters is not None:
            self._write_queue.on_applied(results, waiters)
        if self._checked_auth_changes != self._store.auth_store.change_count:
            self._recheck_streams()
        self._watch_manager.on_applied()
        self.lessor.on_applied()
        self._revision_times.record(self._store.revision, self._store.time_ms)
        self._auto_compactor.compact_by_size()

    def _recheck_streams(self) -> None:
        """End the watches and streams that have lost their permission, before they receive any further event."""
        self._checked_auth_changes = self._store.auth_store.change_count
        self._is_awaiting_users &= self._awaits_users()  # Authentication may be off again by the next tick.
        self._watch_manager.recheck_permissions()
        self._auth_interceptor.end_revoked_streams()

    def on_rejected(self, waiters: Sequence[Waiter], reason: RejectReason) -> None:
        self._write_queue.on_rejected(waiters, reason)

    def on_outcome_unknown(self, waiters: Sequence[Waiter]) -> None:
        self._write_queue.on_outcome_unknown(waiters)

    def on_restored(self) -> None:
        self._quota_policy.on_applied(0)
        self._recheck_streams()
        self._watch_manager.on_restored()
        self.lessor.on_restored()
        self._range_streams.on_restored()
        self._revision_times.reset(self._store.revision)

    def on_leadership_change(self, leadership: Leadership) -> None:
        self._header.set_term(leadership.term)
        self._write_queue.on_leadership_change(leadership)
        self.lessor.expiry.on_leadership_change(leadership)
        self._read_queue.retry()

    def on_message(self, sender: NodeId, message: bytes) -> None:
        self.lessor.on_message(sender, message)
