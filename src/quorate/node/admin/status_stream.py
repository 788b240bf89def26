"""Streams the status of all nodes to the web console as server-sent events.

While a browser is subscribed, its node polls the other nodes once a second over the existing peer links (the
`StatusRequest` message). The responses are encoded once and sent to all subscribers. Without subscribers, no node is
polled. A large cluster is polled less often, and reports omit what the console takes from its own node.

    event: hello      the user and the node, sent first
    event: history    each node's samples of the last ten minutes, sent once
    event: events     each node's recent events, sent at the start and whenever there are new ones
    event: now        the status of each reachable node, sent every second and after each change
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Mapping
from typing import Any, Final

import msgspec

from quorate.consensus.api.replica import NodeId
from quorate.net.peer.transport import PeerTransport
from quorate.net.wire.admin import ConsoleStatus
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.monitoring.event_log import (
    EVENT_LEADER_ELECTED,
    EVENT_LEADERSHIP_TRANSFERRED,
    EVENT_STALL,
    MAX_EVENTS,
    ClusterEvent,
    EventLog,
)
from quorate.node.replication.messages import StatusRequest, StatusResponse

POLL_INTERVAL_S: Final = 1.0
RESPONSE_WAIT_S: Final = 0.03
"""How long a poll waits for the peers' responses. Late responses are published with the next poll."""
MAX_SUBSCRIBERS: Final = 128
LARGE_CLUSTER_PEERS: Final = 16
LARGE_POLL_INTERVAL_S: Final = 2.5
LARGE_RESPONSE_WAIT_S: Final = 0.5
"""The timing from `LARGE_CLUSTER_PEERS` peers. The browser reconnects after four seconds without an event."""
_OWN_EVENTS: Final = (EVENT_LEADER_ELECTED, EVENT_LEADERSHIP_TRANSFERRED, EVENT_STALL)
"""The events that only some nodes observe. Every node observes the others."""


class StatusStream:
    """Polls all nodes for their status and publishes the results to the subscribed web consoles."""

    def __init__(
        self,
        node: NodeId,
        local_status: Callable[[], ConsoleStatus],
        event_log: EventLog,
        links: PeerTransport,
        schedule_flush: Callable[[], None],
    ) -> None:
        """Create the stream.

        `local_status` returns this node's status, and `schedule_flush` sends the queued peer messages.
        """
        self._node = node
        self._local_status = local_status
        self._event_log = event_log
        self._links = links
        self._schedule_flush = schedule_flush
        self._encode = msgspec.json.Encoder().encode
        self.subscriber_count = 0
        """The number of open streams."""
        self._reports: dict[NodeId, bytes] = {}
        """The latest status of each node, as JSON."""
        self._samples: dict[NodeId, bytes] = {}
        self._events_by_node: dict[NodeId, deque[ClusterEvent]] = {}
        self._poll_timer: asyncio.TimerHandle | None = None
        """Starts the next poll."""
        self._publish_timer: asyncio.TimerHandle | None = None
        """Set while a poll is waiting for responses."""
        self._published = asyncio.Event()
        """Wakes the subscribers. It is replaced after each publication."""
        self._status_frame = self._events_frame = self._history_frame = b""
        """The latest server-sent events, already encoded."""
        self._events_version = 0
        """Incremented whenever `_events_frame` changes."""
        self._has_new_events = False
        self._last_subscriber_id = 0
        """Subscribers are numbered from 1. Each one needs the history once."""
        self._history_ready_id = 0
        """`_history_frame` is recent enough for the subscribers up to this ID."""
        event_log.add_listener(self.poll_now)

    # --- subscribers -------------------------------------------------------------------------

    async def subscribe(self, hello: Mapping[str, Any]) -> AsyncGenerator[bytes]:
        """Yield the encoded server-sent events for one browser, starting with `hello`."""
        self.subscriber_count += 1
        self._last_subscriber_id += 1
        subscriber_id, sent_version = self._last_subscriber_id, 0
        try:
            yield self._encode_frame("hello", hello)
            self.poll_now()
            while True:
                await self._published.wait()
                if subscriber_id and subscriber_id <= self._history_ready_id:
                    subscriber_id = 0
                    yield self._history_frame
                if sent_version != self._events_version:
                    sent_version = self._events_version
                    yield self._events_frame
                yield self._status_frame
        finally:
            self.subscriber_count -= 1

    def _encode_frame(self, name: str, data: Any) -> bytes:
        return b"event: %b\ndata: %b\n\n" % (name.encode(), self._encode(data))

    # --- polling -----------------------------------------------------------------------------

    def poll_now(self) -> None:
        """Poll immediately because something has changed, unless there are no subscribers or a poll is in progress."""
        is_due = not self._is_large() or self._history_ready_id < self._last_subscriber_id
        if self.subscriber_count and self._publish_timer is None and is_due:
            self._poll()

    def _is_large(self) -> bool:
        return len(self._links.links) >= LARGE_CLUSTER_PEERS

    def _poll(self) -> None:
        if self._poll_timer is not None:
            self._poll_timer.cancel()
            self._poll_timer = None
        if not self.subscriber_count:
            self._reports.clear()
            return
        loop = asyncio.get_running_loop()
        self._poll_timer = loop.call_later(LARGE_POLL_INTERVAL_S if self._is_large() else POLL_INTERVAL_S, self._poll)
        wants_samples = self._history_ready_id < self._last_subscriber_id
        for peer, link in self._links.links.items():
            events = self._events_by_node.get(peer)
            link.enqueue((CLUSTER_GROUP, StatusRequest(events[-1].at_ms if events else 0, wants_samples)))
        self._schedule_flush()
        if self._publish_timer is None:
            wait_s = LARGE_RESPONSE_WAIT_S if self._is_large() else RESPONSE_WAIT_S
            self._publish_timer = loop.call_later(wait_s, self._publish, self._last_subscriber_id)

    def _publish(self, last_subscriber_id: int) -> None:
        self._publish_timer = None
        self._store_report(
            self._node,
            self._build_report(
                StatusRequest(self._last_event_ms(self._node), self._history_ready_id < last_subscriber_id)
            ),
        )
        if self._has_new_events:
            self._has_new_events = False
            self._events_version += 1
            self._events_frame = self._encode_frame(
                "events", {str(node_id): [*events] for node_id, events in self._events_by_node.items()}
            )
        reachable = {peer for peer, link in self._links.links.items() if link.is_connected} | {self._node}
        reports = {str(node): msgspec.Raw(report) for node, report in self._reports.items() if node in reachable}
        self._status_frame = self._encode_frame("now", {"reports": reports})
        if self._history_ready_id < last_subscriber_id:
            self._history_ready_id = last_subscriber_id
            samples = {str(node): msgspec.Raw(samples) for node, samples in self._samples.items()}
            self._history_frame = self._encode_frame("history", samples)
        published, self._published = self._published, asyncio.Event()
        published.set()

    def _last_event_ms(self, node: NodeId) -> int:
        events = self._events_by_node.get(node)
        return events[-1].at_ms if events else 0

    def _store_report(self, node: NodeId, report: StatusResponse) -> None:
        try:
            # Encoding again validates the JSON and removes line breaks, which would end the server-sent event.
            self._reports[node] = self._encode(msgspec.json.decode(report.status))
        except msgspec.DecodeError, RecursionError:
            return  # A faulty peer must not stop this node. The console treats it like a peer that did not respond.
        if report.samples:
            self._samples[node] = report.samples
        # A slow peer gets several requests for the same events before its first response arrives.
        if events := [event for event in report.events if event.at_ms > self._last_event_ms(node)]:
            self._events_by_node.setdefault(node, deque(maxlen=MAX_EVENTS)).extend(events)
            self._has_new_events = True

    # --- peer messages -----------------------------------------------------------------------

    def on_message(self, peer: NodeId, message: StatusRequest | StatusResponse) -> None:
        """Respond to a peer's status request, or store a peer's response."""
        if isinstance(message, StatusResponse):
            if self.subscriber_count:
                self._store_report(peer, message)
        elif (link := self._links.links.get(peer)) is not None:
            link.enqueue((CLUSTER_GROUP, self._build_report(message, is_brief=self._is_large())))
            self._schedule_flush()

    def _build_report(self, request: StatusRequest, *, is_brief: bool = False) -> StatusResponse:
        samples = self._encode([*self._event_log.samples]) if request.wants_samples else b""
        status, events = self._local_status(), self._event_log.events_since(request.after_ms)
        if is_brief:
            status = msgspec.structs.replace(status, members=(), settings=None)
            events = [event for event in events if event.kind in _OWN_EVENTS]
        return StatusResponse(self._encode(status), events, samples)

    def stop(self) -> None:
        for timer in (self._poll_timer, self._publish_timer):
            if timer is not None:
                timer.cancel()
