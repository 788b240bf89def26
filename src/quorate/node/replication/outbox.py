"""What leaves this node for its peers, and how soon.

A frame costs its peer a turn of the loop, whatever is in it.  So messages wait for others that go the same way, and
the most urgent one takes the rest along:

    LATER       news of what others have done: a millisecond later at the most
    THIS_FLUSH  such news, where clients of another node wait for it: before the flush under way ends
    AT_ONCE     a peer waits for it: before anything else is done
"""

from __future__ import annotations

import asyncio
from typing import Final

from quorate.consensus.api.replica import Message, NodeId, Send
from quorate.net.peer.transport import Links

LATER: Final = 0
THIS_FLUSH: Final = 1
AT_ONCE: Final = 2

NEWS_DELAY_S = 0.001
HURRY_MS: Final = 100
"""After a command that came through another node, others are likely to follow it there."""


class Outbox:
    """Messages that may leave.  Those that wait for the disk are with the driver until it has synced."""

    def __init__(self, links: Links) -> None:
        self._loop = asyncio.get_running_loop()
        self._links = links
        self.due = LATER
        """What is queued has to leave so soon."""
        self._hurry_until_ms = 0
        """Clients wait for news of the commit at other nodes."""
        self._later: asyncio.TimerHandle | None = None
        self._closed = False

    def put(self, group_id: int, send: Send, now_ms: int) -> None:
        """A replica's message.  It is lost where its receiver is no member."""
        link = self._links.by_peer.get(send.to)
        if link is None:
            return
        link.queue((group_id, send.message))
        if not send.message.is_news():
            self.due = AT_ONCE
        elif self.due == LATER and now_ms < self._hurry_until_ms:
            self.due = THIS_FLUSH

    def send(self, group_id: int, to: NodeId, message: Message) -> bool:
        """A message of the node's own (`GroupHost.send`)."""
        link = self._links.by_peer.get(to)
        if link is None or not link.connected:
            return False
        link.queue((group_id, message))
        self.due = AT_ONCE
        return True

    def hurry(self) -> None:
        """Clients of another node wait for the news that their commands are committed (`GroupHost.hurry`)."""
        self.due = max(self.due, THIS_FLUSH)
        self._hurry_until_ms = int(self._loop.time() * 1000) + HURRY_MS

    def flush(self) -> None:
        """One frame to each peer that something is queued for."""
        if not self._closed:
            self.due = LATER
            self._links.flush()

    def flush_later(self) -> None:
        """Mostly the next entry takes the news along, and a follower is woken once and not twice."""
        if self._later is None and self._links.has_queued:
            self._later = self._loop.call_later(NEWS_DELAY_S, self._flush_late)

    def _flush_late(self) -> None:
        self._later = None
        self.flush()

    def close(self) -> None:
        """Nothing leaves any more."""
        self._closed = True
