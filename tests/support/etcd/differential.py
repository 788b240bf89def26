"""Differential testing: sends the same steps to two etcd API servers and compares their responses.

A step is a request with *relative* numbers. Revisions count as in a new store, where the first write creates revision
2, and leases have small aliases. A `DifferentialRun` translates these numbers to and from those of each server. A
sequence of steps, or a subset of it, can therefore be replayed on servers that already have a history, which is how a
failing sequence is shrunk.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Self, TypeAlias

import grpc
from google.protobuf.message import Message
from google.protobuf.text_format import MessageToString

from quorate.net.wire.etcd import etcd_pb2 as pb
from tests.support.deadlines import scaled
from tests.support.etcd.auth_client import method_for

ResponseText: TypeAlias = str
"""A response or an error as text, with relative numbers. Two responses match if their texts are equal."""

REVISION_FIELDS = {
    "revision",
    "create_revision",
    "mod_revision",
    "start_revision",
    "compact_revision",
    "min_mod_revision",
    "max_mod_revision",
    "min_create_revision",
    "max_create_revision",
}
LEASE_FIELDS = {"lease", "ID"}
IDENTITY_FIELDS = {"cluster_id", "member_id", "raft_term"}
CALL_TIMEOUT_S = scaled(10.0)
EVENT_TIMEOUT_S = scaled(10.0)
"""How long watch events may take to arrive on a busy machine."""
SHRINK_EVENT_TIMEOUT_S = 1.0
SHRINK_TIMEOUT_S = 60.0

METHODS: dict[type[Message], tuple[str, type[Message]]] = {
    pb.RangeRequest: ("/etcdserverpb.KV/Range", pb.RangeResponse),
    pb.PutRequest: ("/etcdserverpb.KV/Put", pb.PutResponse),
    pb.DeleteRangeRequest: ("/etcdserverpb.KV/DeleteRange", pb.DeleteRangeResponse),
    pb.TxnRequest: ("/etcdserverpb.KV/Txn", pb.TxnResponse),
    pb.CompactionRequest: ("/etcdserverpb.KV/Compact", pb.CompactionResponse),
    pb.LeaseGrantRequest: ("/etcdserverpb.Lease/LeaseGrant", pb.LeaseGrantResponse),
    pb.LeaseRevokeRequest: ("/etcdserverpb.Lease/LeaseRevoke", pb.LeaseRevokeResponse),
    pb.LeaseTimeToLiveRequest: ("/etcdserverpb.Lease/LeaseTimeToLive", pb.LeaseTimeToLiveResponse),
    pb.LeaseLeasesRequest: ("/etcdserverpb.Lease/LeaseLeases", pb.LeaseLeasesResponse),
}


@dataclass(frozen=True)
class Step:
    """One request of a run. Watch requests are sent on the run's single watch stream."""

    request: Message

    def __str__(self) -> str:
        name = type(self.request).__name__.removesuffix("Request")
        return f"{name:<16} {MessageToString(self.request, as_one_line=True)}"

    @property
    def affects_watches(self) -> bool:
        """Whether the outcome of this step depends on how many events the watches have received so far.

        For example, a watch that is about to be cancelled still occupies its watch ID.
        """
        return isinstance(self.request, pb.WatchRequest | pb.CompactionRequest)


class MismatchError(AssertionError):
    """The two servers responded differently to the step at `index`."""

    def __init__(self, index: int, text: str) -> None:
        super().__init__(text)
        self.index = index


class WatchEvent(NamedTuple):
    """A watch event with relative numbers."""

    key: bytes
    deleted: bool
    revision: int
    text: ResponseText


@dataclass(frozen=True)
class ActiveWatch:
    """A watch that has been created and not cancelled."""

    request: pb.WatchCreateRequest
    start_revision: int
    """The first revision that the watch should receive."""
    created_revision: int
    """The header revision of the create response."""
    prior_event_count: int
    """The number of events that earlier watches with the same ID received."""
    is_compacted: bool
    """Whether the start revision was already compacted at creation, so that the watch is about to be cancelled."""

    def matches(self, event: WatchEvent) -> bool:
        """Return whether the watch should receive `event`, according to etcd's documentation."""
        request = self.request
        key, end = request.key or b"\0", request.range_end
        in_range = event.key == key if not end else key <= event.key and (end == b"\0" or event.key < end)
        excluding_filter = pb.WatchCreateRequest.NODELETE if event.deleted else pb.WatchCreateRequest.NOPUT
        return in_range and event.revision >= self.start_revision and excluding_filter not in request.filters


@dataclass
class WatchLog:
    """Everything that was received for one watch ID, in order."""

    events: list[WatchEvent] = field(default_factory=list)
    """The events as a flat list, because their grouping into messages depends on timing."""
    control_responses: list[ResponseText] = field(default_factory=list)
    """The responses to create and cancel requests."""


class WatchStream:
    """One `Watch` stream that is read by a background thread. At most one create request is in flight at a time."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._requests: queue.SimpleQueue[pb.WatchRequest | None] = queue.SimpleQueue()
        self._changed = threading.Condition()
        self._pending_create = pb.WatchCreateRequest()
        self._compacted = 0
        self.logs: dict[int, WatchLog] = {}
        self.active: dict[int, ActiveWatch] = {}
        self.compacted_ids: set[int] = set()
        """The IDs of the watches that were cancelled by a compaction."""
        self.failure: str | None = None
        call = server.channel.stream_stream(
            "/etcdserverpb.Watch/Watch",
            request_serializer=pb.WatchRequest.SerializeToString,
            response_deserializer=pb.WatchResponse.FromString,
        )
        self._call = call(self._drain())
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def _drain(self) -> Iterator[pb.WatchRequest]:
        yield from iter(self._requests.get, None)

    def _read(self) -> None:
        try:
            for response in self._call:
                with self._changed:
                    self._record(response)
                    self._changed.notify_all()
        except Exception as error:
            with self._changed:
                self.failure = error_text(error) if isinstance(error, grpc.RpcError) else repr(error)
                self._changed.notify_all()

    def _record(self, response: pb.WatchResponse) -> None:
        revisions = [event.kv.mod_revision for event in response.events]
        if revisions != sorted(revisions) or max(revisions, default=0) > response.header.revision:
            self.failure = (
                f"received events of revisions {revisions} in a response with header revision "
                f"{response.header.revision}"
            )
        watch = self.logs.setdefault(response.watch_id, WatchLog())
        for event in response.events:
            text = self._server.to_relative_text(event)
            watch.events.append(WatchEvent(event.kv.key, event.type == pb.Event.DELETE, event.kv.mod_revision, text))
        del response.events[:]
        if response.compact_revision:
            # The server detects the compaction at an unpredictable time after it has created the watch.
            response.header.revision = 0
        if response.created or response.canceled:
            watch.control_responses.append(self._server.to_relative_text(response))
        if response.created and not response.canceled:
            # A watch without a start revision starts after the header revision of this response.
            start = self._pending_create.start_revision or response.header.revision + 1
            revision, prior_event_count = response.header.revision, len(watch.events)
            self.active[response.watch_id] = ActiveWatch(
                self._pending_create, start, revision, prior_event_count, start < self._compacted
            )
        if response.canceled:
            self.active.pop(response.watch_id, None)
        if response.compact_revision:
            self.compacted_ids.add(response.watch_id)

    def create(self, request: pb.WatchCreateRequest, compacted: int) -> None:
        """Create a watch and wait for the response. `request` and the compaction revision `compacted` are relative."""
        with self._changed:
            before = self._control_response_count()
            self._compacted = compacted
            self._pending_create = request
            self._send(pb.WatchRequest(create_request=request))
            self._changed.wait_for(
                lambda: self.failure is not None or self._control_response_count() > before, CALL_TIMEOUT_S
            )

    def cancel(self, watch_id: int) -> None:
        """Cancel a watch, and wait for the response if the watch exists. The server does not respond otherwise."""
        with self._changed:
            self._send(pb.WatchRequest(cancel_request=pb.WatchCancelRequest(watch_id=watch_id)))
            self._changed.wait_for(lambda: self.failure is not None or watch_id not in self.active, CALL_TIMEOUT_S)

    def _control_response_count(self) -> int:
        return sum(len(watch.control_responses) for watch in self.logs.values())

    def _send(self, request: pb.WatchRequest) -> None:
        translated = self._server.to_absolute(request)
        assert isinstance(translated, pb.WatchRequest)
        self._requests.put(translated)

    def wait_for_events(self, events: Sequence[WatchEvent], timeout_s: float) -> None:
        """Wait until every active watch has received the matching `events` or is cancelled, or until the timeout."""

        def settled() -> bool:
            return self.failure is not None or all(
                not watch.is_compacted
                and len(self.logs[watch_id].events) - watch.prior_event_count >= sum(map(watch.matches, events))
                for watch_id, watch in self.active.items()
            )

        with self._changed:
            self._changed.wait_for(settled, timeout_s)

    def wait_for_revision(self, revision: int, timeout_s: float) -> list[WatchEvent]:
        """Wait until watch 0 has received `revision` or the timeout expires, and return its events."""
        with self._changed:
            self._changed.wait_for(lambda: any(c.revision >= revision for c in self.logs[0].events), timeout_s)
            return list(self.logs[0].events)

    def may_be_compacted(self, compacted: int) -> bool:
        """Return whether a compaction at `compacted` could cancel a watch that has not caught up.

        In etcd, a watch that starts in the past stays unsynced until the sync loop, which runs every 100 ms, reaches
        it, even if there are no events for it. Whether a compaction finds the watch unsynced therefore depends on
        timing. Only an event newer than its creation proves that the watch has caught up.
        """
        with self._changed:
            return any(
                watch.start_revision < compacted
                and watch.start_revision <= watch.created_revision
                and all(
                    event.revision <= watch.created_revision
                    for event in self.logs[watch_id].events[watch.prior_event_count :]
                )
                for watch_id, watch in self.active.items()
            )

    def close(self) -> None:
        self._requests.put(None)
        self._call.cancel()
        self._thread.join(CALL_TIMEOUT_S)


class Server:
    """One of the two compared servers, with the state needed to translate its revisions and lease IDs."""

    def __init__(self, name: str, endpoint: str) -> None:
        self.name = name
        self.channel = grpc.insecure_channel(endpoint, [("grpc.max_receive_message_length", -1)])
        self.base_revision = 1
        """The absolute revision that corresponds to relative revision 1."""
        self.leases: dict[int, int] = {}
        """Maps the alias of each lease with a server-generated ID to that ID."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *reason: object) -> None:
        self.channel.close()

    def start(self, request: Message, token: str = "") -> grpc.Future[Any]:
        """Send a request that has absolute numbers, without waiting for the response."""
        path, response = METHODS.get(type(request)) or method_for(request)
        call = self.channel.unary_unary(
            path, request_serializer=type(request).SerializeToString, response_deserializer=response.FromString
        )
        metadata = (("token", token),) if token else None
        future: grpc.Future[Any] = call.future(request, timeout=CALL_TIMEOUT_S, metadata=metadata)
        return future

    def call(self, request: Message) -> Any:
        return self.start(request).result()

    def reset(self) -> None:
        """Delete all keys and leases, and compact the history before the run's revision 1."""
        for lease in self.call(pb.LeaseLeasesRequest()).leases:
            self.call(pb.LeaseRevokeRequest(ID=lease.ID))
        self.call(pb.DeleteRangeRequest(key=b"\0", range_end=b"\0"))
        self.call(pb.PutRequest(key=b"reset"))
        self.base_revision = self.call(pb.DeleteRangeRequest(key=b"reset")).header.revision
        self.call(pb.CompactionRequest(revision=self.base_revision))
        self.leases.clear()

    def to_absolute(self, request: Message) -> Message:
        """Return a copy of `request` with this server's revisions and lease IDs."""
        translated = type(request)()
        translated.CopyFrom(request)
        translate_fields(
            translated, lambda n: n + self.base_revision - 1 if n > 0 else n, lambda n: self.leases.get(n, n)
        )
        return translated

    def to_relative_text(self, response: Message) -> ResponseText:
        """Translate `response` to relative numbers in place, and return it as text."""
        names = {lease: name for name, lease in list(self.leases.items())}
        translate_fields(response, lambda n: n - self.base_revision + 1 if n > 0 else n, lambda n: names.get(n, n))
        return f"{type(response).__name__} {MessageToString(response, as_one_line=True)}"

    def await_response(self, request: Message, future: grpc.Future[Any]) -> tuple[ResponseText, int]:
        """Wait for the response to a relative request. Return its text and header revision (0 for an error)."""
        try:
            response = future.result()
        except grpc.RpcError as error:
            return error_text(error), 0
        if isinstance(response, pb.LeaseGrantResponse) and isinstance(request, pb.LeaseGrantRequest) and not request.ID:
            self.leases[-1 - len(self.leases)] = response.ID
        if isinstance(response, pb.LeaseTimeToLiveResponse):
            response.TTL = max(-1, min(response.TTL, 1))
            response.keys.sort()
        text = self.to_relative_text(response)
        if isinstance(response, pb.LeaseLeasesResponse):
            # Leases with the same expiry time are listed in arbitrary order.
            text = str(sorted(lease.ID for lease in response.leases))
        return text, response.header.revision


def error_text(error: Any) -> ResponseText:
    return f"{error.code().name}: {error.details()}"


def translate_fields(message: Message, revision: Callable[[int], int], lease: Callable[[int], int]) -> None:
    """Translate every revision and lease ID of `message` in place, and set each nonzero identity field to 1."""
    for descriptor, value in message.ListFields():
        name = descriptor.name
        if name in REVISION_FIELDS:
            setattr(message, name, revision(value))
        elif name in LEASE_FIELDS:
            setattr(message, name, lease(value))
        elif name in IDENTITY_FIELDS:
            setattr(message, name, 1)
        elif isinstance(value, Message):
            translate_fields(value, revision, lease)
        elif descriptor.is_repeated and value and isinstance(value[0], Message):
            for item in value:
                translate_fields(item, revision, lease)


class DifferentialRun:
    """Runs one sequence of steps on both servers, starting from an empty store.

    Use it as a context manager. Its methods raise `MismatchError` if the servers disagree.
    """

    def __init__(self, servers: Sequence[Server], timeout_s: float = EVENT_TIMEOUT_S) -> None:
        self._servers = servers
        self._event_timeout_s = timeout_s
        self._steps = 0
        self._compacted = 1
        self._requested_watch_ids: set[int] = set()
        """The watch IDs named in requests. It includes 0, which the first watch without an explicit ID receives."""
        self.revision = 1
        """The highest header revision so far."""
        for server in servers:
            server.reset()
        self._watches = [WatchStream(server) for server in servers]
        # A reference stream watches all keys from the start, and so shows which events the other watches should
        # receive.
        self._reference_streams = [WatchStream(server) for server in servers]
        for reference in self._reference_streams:
            reference.create(pb.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=2), 1)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *reason: object) -> None:
        for watches in (*self._watches, *self._reference_streams):
            watches.close()

    def execute(self, step: Step) -> None:
        """Send a step to both servers and compare the responses."""
        if step.affects_watches:
            self.compare_watches()
        request = step.request
        if self._hits_etcd_quirk(request):
            pass
        elif isinstance(request, pb.WatchRequest):
            self._watch(request)
        else:
            futures = [server.start(server.to_absolute(request)) for server in self._servers]
            responses = [
                server.await_response(request, future) for server, future in zip(self._servers, futures, strict=True)
            ]
            self._check("", [text for text, _ in responses])
            self.revision = max(self.revision, responses[0][1])
            if isinstance(request, pb.CompactionRequest) and responses[0][1]:
                self._compacted = request.revision
        self._steps += 1

    def _hits_etcd_quirk(self, request: Message) -> bool:
        """Return whether `request` must be skipped because it would expose a quirk of etcd.

        etcd does not release the ID of a watch that a compaction cancelled: it rejects that ID until the client cancels
        the watch too. Also, in etcd 3.4.23, a watch that starts at the compacted revision does not receive the
        deletions of that revision.
        """
        watches = self._watches[0]
        if isinstance(request, pb.CompactionRequest):
            return watches.may_be_compacted(request.revision)
        if isinstance(request, pb.WatchRequest) and request.create_request.start_revision == self._compacted:
            return True
        if isinstance(request, pb.WatchRequest) and watches.compacted_ids:
            names_watch_id = request.create_request.watch_id or request.HasField("cancel_request")
            return bool(names_watch_id) or not watches.compacted_ids.isdisjoint(self._requested_watch_ids)
        return False

    def _watch(self, request: pb.WatchRequest) -> None:
        self._requested_watch_ids.add(request.create_request.watch_id)
        for watches in self._watches:
            if request.HasField("create_request"):
                watches.create(request.create_request, self._compacted)
            else:
                watches.cancel(request.cancel_request.watch_id)

    def compare_watches(self) -> None:
        """Wait until both servers have delivered all expected watch events, and then compare them."""
        for watches, reference in zip(self._watches, self._reference_streams, strict=True):
            events = reference.wait_for_revision(self.revision, self._event_timeout_s) if self.revision > 1 else []
            watches.wait_for_events(events, self._event_timeout_s)
        expected, actual = self._watches
        self._check("the failure of the watch stream", [str(watches.failure) for watches in self._watches])
        for watch_id in sorted(expected.logs.keys() | actual.logs.keys()):
            logs = [watches.logs.get(watch_id, WatchLog()) for watches in self._watches]
            self._check(
                f"the create and cancel responses of watch {watch_id}",
                ["\n".join(watch.control_responses) for watch in logs],
            )
            texts = ["\n".join(event.text for event in watch.events) for watch in logs]
            self._check(f"the events of watch {watch_id}", texts)

    def _check(self, subject: str, responses: Sequence[ResponseText]) -> None:
        if responses[0] != responses[1]:
            lines = [f"{server.name}: {response}" for server, response in zip(self._servers, responses, strict=True)]
            raise MismatchError(self._steps, "\n".join([subject, *lines] if subject else lines))


def replay(servers: Sequence[Server], steps: Sequence[Step]) -> MismatchError | None:
    """Run `steps` from an empty store and return the first mismatch, if any."""
    try:
        with DifferentialRun(servers, SHRINK_EVENT_TIMEOUT_S) as run:
            for step in steps:
                run.execute(step)
            run.compare_watches()
    except MismatchError as mismatch:
        return mismatch
    return None


def shrink(
    servers: Sequence[Server], steps: Sequence[Step], mismatch: MismatchError
) -> tuple[list[Step], MismatchError]:
    """Shrink `steps` to a short sequence that still causes a mismatch.

    This drops the steps after the mismatch, and then tries to remove chunks of decreasing size.
    """
    remaining = list(steps[: mismatch.index + 1])
    chunk_size = max(len(remaining) // 2, 1)
    deadline_s = time.monotonic() + SHRINK_TIMEOUT_S
    while True:
        start = 0
        while start < len(remaining) and time.monotonic() < deadline_s:
            candidate = remaining[:start] + remaining[start + chunk_size :]
            candidate_mismatch = replay(servers, candidate)
            if candidate_mismatch is None:
                start += chunk_size
            else:
                remaining, mismatch = candidate[: candidate_mismatch.index + 1], candidate_mismatch
        if chunk_size == 1:
            return remaining, mismatch
        chunk_size //= 2
