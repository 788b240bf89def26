"""An etcd client wrapper that records every call, watch event and keep-alive in a history for the checker.

Server and network errors are stored in the record instead of being raised.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from random import Random
from typing import assert_never

from quorate.checking.etcd.descriptions import format_key_range, format_request
from quorate.checking.etcd.records import (
    Call,
    History,
    KeepAlive,
    Request,
    Response,
    Watch,
    WatchDelivery,
)
from quorate.client.etcd.client import EtcdClient, EtcdClientError, NotExecuted
from quorate.client.etcd.client import Watch as ClientWatch
from quorate.net.wire.etcd import copying
from quorate.net.wire.etcd.etcd_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    Event,
    LeaseGrantRequest,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    PutRequest,
    RangeRequest,
    TxnRequest,
    TxnResponse,
    WatchCreateRequest,
    WatchResponse,
)
from quorate.simulation.workloads.activities import Recorder


class RecordedWatch:
    """A simulated client's etcd watch, which records responses for the checker and lets callers await the next."""

    def __init__(self, recorder: Recorder[History], client: str, watch: ClientWatch) -> None:
        self.record = Watch(client, copying.replace(watch.request), recorder.now_s())
        self.watch = watch
        self.compact_revision = 0
        """The compact revision with which the server cancelled the watch, or 0."""
        self._recorder = recorder
        self._changed = asyncio.Event()
        recorder.history.watches.append(self.record)
        self._task = asyncio.ensure_future(self._receive_loop())

    @property
    def next_revision(self) -> int:
        """The first revision that has not been delivered yet, or 0 while that is unknown."""
        return self.watch.next_revision

    @property
    def has_ended(self) -> bool:
        return self._task.done()

    def cancel(self) -> None:
        self.record.cancelled = True
        self.watch.cancel()

    async def wait(self, timeout_s: float) -> None:
        """Wait for the next response or the end of the watch, for at most `timeout_s` seconds."""
        self._changed.clear()
        if self.has_ended:
            return
        try:
            async with asyncio.timeout(timeout_s):
                await self._changed.wait()
        except TimeoutError:
            return

    async def _receive_loop(self) -> None:
        created_count = 0
        async for response in self.watch:
            self.record.deliveries.append(WatchDelivery(self._recorder.now_s(), response))
            if response.created:
                created_count += 1
                self._recorder.coverage["watches created" if created_count == 1 else "watches resumed"] += 1
            self._update_coverage(response)
            self._changed.set()
        self._changed.set()

    def _update_coverage(self, response: WatchResponse) -> None:
        coverage = self._recorder.coverage
        if response.canceled and response.compact_revision:
            self.compact_revision = response.compact_revision
            coverage["watches compacted"] += 1
        elif response.canceled:
            coverage["watches cancelled"] += 1
        elif response.events:
            coverage["watch events"] += len(response.events)
            leased_deletes = [event for event in response.events if event.type == Event.DELETE and event.prev_kv.lease]
            coverage["leased keys deleted"] += len(leased_deletes)
        elif not response.created:
            coverage["progress notifications"] += 1
        if self._recorder.trace is not None and (response.events or response.canceled):
            record = self.record
            text = f"watch of {format_key_range(record.request.key, record.request.range_end)}"
            self._recorder.note(record.client, "watch", f"{text}: up to revision {self.watch.next_revision - 1}")


class RecordedClient:
    """A simulated etcd client whose calls are recorded for the checker and return their record instead of raising."""

    def __init__(
        self,
        recorder: Recorder[History],
        name: str,
        servers: Sequence[str],
        random: Random,
        user: str,
        on_response: Callable[[], None] = lambda: None,
    ) -> None:
        """Create the client. `user` is both the user name and the password."""
        self.recorder = recorder
        self.name = name
        # Disable leader discovery, so that the history shows every rejection and the servers' handling of held requests
        # is exercised.
        self.raw = EtcdClient(servers, random, user=user, password=user, find_leader=False)
        self.process = ""
        self.call_count = 0
        self._on_response = on_response
        self._connection_ids: dict[int, int] = {}
        """Maps this client's connection numbers to the connection ids in the history."""
        self._process_count = 0
        self._member = ""
        self._start_new_process()

    def start(self) -> None:
        self.raw.start()

    async def close(self) -> None:
        await self.raw.close()

    # --- calls -------------------------------------------------------------------------------

    async def call(self, request: Request, *, is_register: bool = False) -> Call:
        """Send `request` and return its record. With `is_register`, the call is also checked for linearizability."""
        recorder = self.recorder
        call = Call(self.name, request, recorder.now_s(), self.process if is_register else "")
        recorder.history.calls.append(call)
        self.call_count += 1
        if recorder.trace is not None:
            recorder.note(self.name, "invoke", format_request(request))
        connections = self.raw.connections
        try:
            call.response = await self._send(request)
        except NotExecuted as error:
            if error.error is None:
                # The request was never sent. Recording its outcome as unknown is safe, because it only makes the
                # checker more lenient.
                self._record_unknown_outcome(call, str(error))
            else:
                call.error = error.error
                self._record_response(call, connections, error.error.name)
        except EtcdClientError as error:
            self._record_unknown_outcome(call, str(error))
        else:
            self._record_response(call, connections, f"ok as of revision {call.revision}")
            self._update_coverage(call)
        return call

    async def _send(self, request: Request) -> Response:
        etcd = self.raw
        match request:
            case RangeRequest():
                return await etcd.range(request)
            case PutRequest():
                return await etcd.put(request)
            case DeleteRangeRequest():
                return await etcd.delete_range(request)
            case TxnRequest():
                return await etcd.txn(request)
            case CompactionRequest():
                return await etcd.compact(request)
            case LeaseGrantRequest():
                return await etcd.lease_grant(request)
            case LeaseRevokeRequest():
                return await etcd.lease_revoke(request)
            case LeaseTimeToLiveRequest():
                return await etcd.lease_time_to_live(request)
            case LeaseLeasesRequest():
                return await etcd.lease_leases(request)
        assert_never(request)

    def _record_response(self, call: Call, connections: int, text: str) -> None:
        call.returned_at = self.recorder.now_s()
        call.connection = self._current_connection_id()
        if self.raw.connections != connections:
            # The client failed over during the call, and the response may have arrived on either connection.
            self.recorder.connection_count += 1
            call.connection = self.recorder.connection_count
        self._on_response()
        kind = type(call.request).__name__.removesuffix("Request")
        self.recorder.coverage[f"{kind} rejected: {text}" if call.error else kind] += 1
        if self.recorder.trace is not None:
            self.recorder.note(self.name, "return", f"{format_request(call.request)}: {text}")

    def _current_connection_id(self) -> int:
        """Return the history's id for the client's current connection."""
        etcd = self.raw
        if etcd.connections not in self._connection_ids:
            self.recorder.connection_count += 1
            self._connection_ids[etcd.connections] = self.recorder.connection_count
        if etcd.member != self._member:
            self.recorder.coverage["client switched member"] += bool(self._member)
            self._member = etcd.member
        return self._connection_ids[etcd.connections]

    def _update_coverage(self, call: Call) -> None:
        if isinstance(call.response, TxnResponse):
            self.recorder.coverage["txns succeeded" if call.response.succeeded else "txns failed"] += 1
        elif isinstance(call.request, RangeRequest) and call.request.revision:
            self.recorder.coverage["historical reads"] += 1

    def _record_unknown_outcome(self, call: Call, reason: str) -> None:
        self.recorder.coverage["unknown outcomes"] += 1
        self.recorder.note(self.name, "return", f"{format_request(call.request)}: unknown, {reason}")
        self._start_new_process()

    def _start_new_process(self) -> None:
        """Switch to a new logical process in the history.

        This is necessary because an operation with an unknown outcome may still be in flight.
        """
        self._process_count += 1
        self.process = f"{self.name}.{self._process_count}"

    # --- watches and keep-alives -------------------------------------------------------------

    def watch(self, request: WatchCreateRequest) -> RecordedWatch:
        return RecordedWatch(self.recorder, self.name, self.raw.watch(request))

    async def keep_alive(self, lease: int) -> KeepAlive | None:
        """Send one keep-alive and return its record, or `None` if no response arrived."""
        sent_at = self.recorder.now_s()
        try:
            response = await self.raw.keep_alive(lease)
        except EtcdClientError:
            self.recorder.coverage["keep-alives without a response"] += 1
            return None
        record = KeepAlive(self.name, lease, sent_at, self.recorder.now_s(), response.TTL, response.header.revision)
        self.recorder.history.keep_alives.append(record)
        self.recorder.coverage["leases kept alive" if response.TTL > 0 else "keep-alives for ended leases"] += 1
        return record
