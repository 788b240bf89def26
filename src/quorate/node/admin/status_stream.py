"""The console's one stream of changes: what all nodes are and do, once a second, while somebody looks.

Whoever looks at the page of a node has that node ask the others, over the links that they have anyway (`wire.Look`).
What comes back is put together once, and goes to all pages.  While nobody looks, nobody is asked.

    event: hello      who looks, and where
    event: history    samples of the last ten minutes, by node: once, at the beginning
    event: events     what happened lately, by node: at the beginning, and whenever there is more
    event: now        the status of each node that answers, and more: every second, and at once after a change
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any, Final

import msgspec

from quorate.consensus.api.replica import NodeId
from quorate.net.peer.transport import Links
from quorate.node.admin.legacy_status import from_legacy, to_legacy
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.monitoring.event_log import MAX_HAPPENINGS, Chronicle, Happening
from quorate.node.replication.messages import Look, Report

INTERVAL_S: Final = 1.0
ANSWERS_S: Final = 0.03
"""For the others to answer.  Who takes longer is in the next look."""
MAX_PAGES: Final = 128


class Lookout:
    """Of one node."""

    def __init__(
        self,
        node: NodeId,
        describe: Callable[[], Mapping[str, Any]],
        chronicle: Chronicle,
        links: Links,
        schedule: Callable[[], None],
    ) -> None:
        """`describe`: this node's own report.  `schedule`: have what was queued for links leave."""
        self._node = node
        self._describe = describe
        self._chronicle = chronicle
        self._links = links
        self._schedule = schedule
        self._encode = msgspec.json.Encoder().encode
        self.pages = 0
        """That are open."""
        self._reports: dict[NodeId, bytes] = {}
        """As JSON, of the last look."""
        self._samples: dict[NodeId, bytes] = {}
        self._happenings: dict[NodeId, deque[Happening]] = {}
        self._timer: asyncio.TimerHandle | None = None
        """The next look."""
        self._publishing: asyncio.TimerHandle | None = None
        """Answers are waited for."""
        self._published = asyncio.Event()
        """A new one for each time."""
        self._now = self._events = self._history = b""
        """As pages get them."""
        self._news = 0
        """How often `_events` has changed."""
        self._newcomers = 0
        """Pages so far; each wants the history once ..."""
        self._served = 0
        """... and so many can have it."""
        chronicle.heard = self.hurry

    # --- pages -------------------------------------------------------------------------------

    async def follow(self, hello: Mapping[str, Any]) -> AsyncIterator[bytes]:
        """The stream of one page."""
        self.pages += 1
        self._newcomers += 1
        number, news = self._newcomers, 0
        try:
            yield self._event("hello", hello)
            self.hurry()
            while True:
                await self._published.wait()
                if number and number <= self._served:
                    number = 0
                    yield self._history
                if news != self._news:
                    news = self._news
                    yield self._events
                yield self._now
        finally:
            self.pages -= 1

    def _event(self, name: str, data: Any) -> bytes:
        return b"event: %b\ndata: %b\n\n" % (name.encode(), self._encode(data))

    # --- looking -----------------------------------------------------------------------------

    def hurry(self) -> None:
        """Something has changed: tell it now."""
        if self.pages and self._publishing is None:
            self._look()

    def _look(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not self.pages:
            self._reports.clear()
            return
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(INTERVAL_S, self._look)
        wants_samples = self._served < self._newcomers
        for peer, link in self._links.by_peer.items():
            known = self._happenings.get(peer)
            link.queue((CLUSTER_GROUP, Look(known[-1].at_ms if known else 0, wants_samples)))
        self._schedule()
        if self._publishing is None:
            self._publishing = loop.call_later(ANSWERS_S, self._publish, self._newcomers)

    def _publish(self, newcomers: int) -> None:
        self._publishing = None
        self._take(self._node, self._report(Look(self._last_ms(self._node), self._served < newcomers)))
        here = {peer for peer, link in self._links.by_peer.items() if link.connected} | {self._node}
        reports = {str(node): msgspec.Raw(report) for node, report in self._reports.items() if node in here}
        self._now = self._event("now", {"reports": reports})
        if self._served < newcomers:
            self._served = newcomers
            samples = {str(node): msgspec.Raw(samples) for node, samples in self._samples.items()}
            self._history = self._event("history", samples)
        published, self._published = self._published, asyncio.Event()
        published.set()

    def _last_ms(self, node: NodeId) -> int:
        known = self._happenings.get(node)
        return known[-1].at_ms if known else 0

    def _take(self, node: NodeId, report: Report) -> None:
        self._reports[node] = self._encode(from_legacy(msgspec.json.decode(report.status)))
        if report.samples:
            self._samples[node] = report.samples
        if report.happenings:
            self._happenings.setdefault(node, deque(maxlen=MAX_HAPPENINGS)).extend(report.happenings)
            self._news += 1
            self._events = self._event("events", {str(of): [*all_] for of, all_ in self._happenings.items()})

    # --- between nodes -----------------------------------------------------------------------

    def hear(self, peer: NodeId, message: Look | Report) -> None:
        if isinstance(message, Report):
            if self.pages:
                self._take(peer, message)
        elif (link := self._links.by_peer.get(peer)) is not None:
            link.queue((CLUSTER_GROUP, self._report(message)))
            self._schedule()

    def _report(self, look: Look) -> Report:
        samples = self._encode([*self._chronicle.samples]) if look.wants_samples else b""
        return Report(self._encode(to_legacy(self._describe())), self._chronicle.since(look.after_ms), samples)

    def stop(self) -> None:
        for timer in (self._timer, self._publishing):
            if timer is not None:
                timer.cancel()
