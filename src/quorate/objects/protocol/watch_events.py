"""The server-sent events of a watch, as a node encodes them and the Python client parses them."""

from __future__ import annotations

from typing import Final, NamedTuple

EVENT_STREAM: Final = "text/event-stream"
HEARTBEAT_INTERVAL_S: Final = 3.0
HEARTBEAT: Final = b": heartbeat\n\n"

STATE: Final = "message"
"""The default type of event, which a browser passes to `onmessage`. Its data is the object's fields."""
MISSING: Final = "missing"
"""The object does not exist, and a field has no default. The data is the error that a GET returns."""
PROBLEM: Final = "problem"
"""The last event of a stream, with the reason for its end. Browsers use the name `error` for lost connections."""


class WatchEvent(NamedTuple):
    """One server-sent event, whose data is JSON and whose id is the object's revision."""

    kind: str
    data: bytes
    revision: int | None = None
    class_version: int = 1
    """The version of a state's class, in the field `version`, which a browser's `EventSource` ignores."""

    def encode(self) -> bytes:
        head = "" if self.kind == STATE else f"event: {self.kind}\n"
        if self.kind == PROBLEM:
            head += "retry: 1000\n"
        if self.kind == STATE:
            head += f"version: {self.class_version}\n"
        if self.revision is not None:
            head += f"id: {self.revision}\n"
        # JSON has line breaks only between tokens.
        return b"%sdata: %s\n\n" % (head.encode(), self.data.replace(b"\n", b"").replace(b"\r", b""))


class EventParser:
    """Parses the events that a node has encoded, from chunks with any boundaries."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, chunk: bytes) -> list[WatchEvent]:
        """Return the events that the chunk completes, without heartbeats."""
        self._buffer += chunk
        if b"\n" not in chunk:
            return []
        *blocks, self._buffer = self._buffer.split(b"\n\n")
        events = []
        for block in blocks:
            fields = dict(line.partition(b": ")[::2] for line in bytes(block).split(b"\n"))
            if b"data" in fields:
                revision = int(fields[b"id"]) if b"id" in fields else None
                kind = fields.get(b"event", b"").decode() or STATE
                events.append(WatchEvent(kind, fields[b"data"], revision, int(fields.get(b"version", 1))))
        return events
