"""In-memory TCP transports for simulated machines, with latency, flow control and resets.

A connection consists of two `SimulatedTransport` objects. Data that one end writes waits in the other end's
`_in_flight` queue until it arrives, and then in `_received`, which models the kernel's buffer, until the machine's loop
reads it. One read can return several writes, or only part of one. All protocol callbacks run on the protocol's own
machine, in the context in which its transport was created.
"""

from __future__ import annotations

import asyncio
import contextvars
import enum
import errno
import zlib
from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from quorate.simulation.runtime.handle import Handle

if TYPE_CHECKING:
    from quorate.simulation.runtime.machine import Machine

Address: TypeAlias = tuple[str, int]
StreamProtocol: TypeAlias = Any
"""An `asyncio.Protocol` or `asyncio.BufferedProtocol`. The type is checked on each read."""

SOCKET_BUFFER_BYTES: Final = 64 << 10
"""Capacity of the kernel buffers. Only unread bytes beyond it count toward a transport's write buffer."""
MAX_READ_BYTES: Final = 256 << 10
"""Maximum size of one read, as in asyncio."""
SEGMENT_BYTES: Final = 1460
"""A link with limited bandwidth delivers a write in parts of this size, which is TCP's on Ethernet."""
MAX_PROBE_DELAY_S = 1.0
"""A retransmission reaches a rebooted host within this time."""


class _Signal(enum.Enum):
    """A simulated TCP control signal (end of stream or reset) that is delivered in order with the data."""

    END_OF_STREAM = "end of stream"
    RESET = "reset"


def _reset_error() -> ConnectionResetError:
    return ConnectionResetError(errno.ECONNRESET, "Connection reset by peer")


class SimulatedTransport:
    """One end of a simulated TCP connection, with the interface of `asyncio.Transport`.

    Like uvloop's transports, it does not inherit from that class, which mypyc does not support as a base.
    """

    peer: SimulatedTransport

    def __init__(self, machine: Machine, context: contextvars.Context, local: Address, remote: Address) -> None:
        self.machine = machine
        self.local = local
        self.remote = remote
        self._context = context
        self._simulation = machine.simulation
        self._network = machine.simulation.network
        self._protocol: StreamProtocol = None
        self._in_flight: deque[tuple[float, bytes | _Signal, int]] = deque()
        """Items on their way to this end, as (arrival time, data or signal, message number in the trace)."""
        self._last_arrival_s = 0.0
        self._arrival_scheduled = False
        self._received: deque[bytes | _Signal] = deque()
        self._unread_bytes = 0
        """Bytes that are in flight or received, and that the protocol has not read yet."""
        self._read_handle = Handle(self._read, (), context)
        self._read_scheduled = False
        self._opened = False
        self._reading_paused = False
        self._writing_paused = False
        self._high_water, self._low_water = 64 << 10, 16 << 10
        self._write_closed = False  # `write_eof` or `close` was called.
        self._closing = False  # No more data is delivered to the protocol.
        self._lost = False  # `connection_lost` was called or scheduled.
        machine.transports[self] = None

    def _call_soon(self, callback: Callable[..., object], *args: object) -> None:
        self.machine.loop.add_ready(Handle(callback, args, self._context))

    def open(self, protocol_factory: Callable[[], StreamProtocol]) -> None:
        if not self._lost:
            self._protocol = protocol_factory()
            self._opened = True
            self._protocol.connection_made(self)
            self._read_soon()

    def open_soon(self, protocol_factory: Callable[[], StreamProtocol]) -> None:
        """Create the protocol and call its `connection_made` in the machine's next loop iteration."""
        self._call_soon(self.open, protocol_factory)

    # --- receiving --------------------------------------------------------------------------

    def _enqueue_from_peer(self, item: bytes | _Signal) -> None:
        """Queue an item from the peer. It arrives after a random delay, and never before earlier items."""
        peer, simulation = self.peer, self._simulation
        sent_s = peer.machine.true_s() if peer.machine.loop.is_running() else simulation.now_s
        arrival_s = sent_s + self._network.sample_delay_s(self.remote[0], self.local[0])
        if arrival_s > self._last_arrival_s:
            self._last_arrival_s = arrival_s
        message_id = 0
        if isinstance(item, bytes):
            self._unread_bytes += len(item)
            if self._network.on_send is not None:
                self._network.on_send(self.remote, self.local, len(item))
            if simulation.trace is not None:
                describe = self._network.describe
                label = describe(self.remote, self.local, item) if describe is not None else f"{len(item)} bytes"
                if label:
                    message_id = simulation.trace.send(peer.machine.name, sent_s, self.machine.name, label)
            link = self._network.links.get((self.remote[0], self.local[0]))
            if link is not None and link.bytes_per_s:
                item = self._enqueue_leading_segments(item, link.bytes_per_s)
        self._in_flight.append((self._last_arrival_s, item, message_id))
        self._schedule_arrival()

    def _enqueue_leading_segments(self, data: bytes, bytes_per_s: int) -> bytes:
        """Occupy the connection for as long as `data` needs. Queue all segments but the last, and return that one."""
        start_s, last_offset = self._last_arrival_s, (len(data) - 1) // SEGMENT_BYTES * SEGMENT_BYTES
        for end in range(SEGMENT_BYTES, len(data), SEGMENT_BYTES):
            self._in_flight.append((start_s + end / bytes_per_s, data[end - SEGMENT_BYTES : end], 0))
        self._last_arrival_s = start_s + len(data) / bytes_per_s
        return data[last_offset:]

    def _schedule_arrival(self) -> None:
        if self._in_flight and not self._arrival_scheduled and self.machine.alive:
            self._arrival_scheduled = True
            self._simulation.at(self._in_flight[0][0], self._on_arrival)

    def _on_arrival(self) -> None:
        self._arrival_scheduled = False
        if not self._network.is_open(self.remote[0], self.local[0]) or not self.machine.alive:
            return
        simulation, now_s = self._simulation, self._simulation.now_s
        while self._in_flight and self._in_flight[0][0] <= now_s:
            _, item, message_id = self._in_flight.popleft()
            self._received.append(item)
            if self._lost and isinstance(item, bytes):
                self._reject_data()
            simulation.add_to_digest(now_s, self.local[1], zlib.crc32(item) if isinstance(item, bytes) else item.value)
            if message_id and simulation.trace is not None:
                simulation.trace.receive(self.machine.name, now_s, message_id)
        if self._in_flight:
            self._schedule_arrival()
        if self._is_readable():
            self._read_scheduled = True
            self.machine.loop.wake(self._read_handle)

    def retransmit(self) -> None:
        """Reschedule the items that a cut link held back, now that the link is healed."""
        now_s = self._simulation.now_s
        delay_s = self._network.sample_delay_s(self.remote[0], self.local[0])
        self._in_flight = deque(
            (max(arrival_s, now_s + delay_s), item, message_id) for arrival_s, item, message_id in self._in_flight
        )
        self._last_arrival_s = max(self._last_arrival_s, now_s + delay_s)
        self._schedule_arrival()

    def _is_readable(self) -> bool:
        """Return whether there is something to read and no read is scheduled yet."""
        return (
            bool(self._received)
            and not self._read_scheduled
            and self._opened
            and not self._lost
            and (not self._reading_paused or self._closing)
        )

    def _read_soon(self) -> None:
        if self._is_readable():
            self._read_scheduled = True
            self.machine.loop.add_ready(self._read_handle)

    def _read(self) -> None:
        self._read_scheduled = False
        if not self._received or self._lost or (self._reading_paused and not self._closing):
            return
        item = self._received.popleft()
        try:
            if isinstance(item, bytes):
                data = self._coalesce(item)
                if self._received:
                    self._read_soon()
                self._deliver(data)
            elif item is _Signal.RESET:
                self._mark_lost(_reset_error())
            elif not self._closing:
                self._read_soon()
                if not self._protocol.eof_received():
                    self.close()
        except Exception as error:
            self._fatal_error(error)

    def _fatal_error(self, error: Exception) -> None:
        """Report an exception from the protocol and close the connection, as asyncio's transports do."""
        self.machine.loop.call_exception_handler(
            {
                "message": "Fatal error: a protocol callback failed",
                "exception": error,
                "transport": self,
                "protocol": self._protocol,
            }
        )
        self._force_close(error)

    def _coalesce(self, data: bytes) -> bytes:
        """Return the result of one read: `data` and the buffered bytes after it, or sometimes only a prefix."""
        received = self._received
        if received:
            parts, size = [data], len(data)
            while received:
                next_item = received[0]
                if not isinstance(next_item, bytes) or size + len(next_item) > MAX_READ_BYTES:
                    break
                parts.append(next_item)
                size += len(next_item)
                received.popleft()
            data = b"".join(parts)
        network = self._network
        if network.partial_read_rate and len(data) > 1 and network.random.random() < network.partial_read_rate:
            split_at = network.random.randrange(1, len(data))
            received.appendleft(data[split_at:])
            data = data[:split_at]
        self._unread_bytes -= len(data)
        return data

    def _deliver(self, data: bytes) -> None:
        peer = self.peer
        if peer.machine.alive and (peer._writing_paused or peer._closing):
            peer._call_soon(peer._on_peer_read)
        if self._closing:
            self._reject_data()
        elif isinstance(self._protocol, asyncio.BufferedProtocol):
            self._deliver_buffered(self._protocol, data)
        else:
            self._protocol.data_received(data)

    def _deliver_buffered(self, protocol: asyncio.BufferedProtocol, data: bytes) -> None:
        buffer = memoryview(protocol.get_buffer(-1))
        size = min(len(buffer), len(data))
        if size < len(data):
            # Leave the rest in the kernel buffer, because the protocol may pause reading.
            self._received.appendleft(data[size:])
            self._unread_bytes += len(data) - size
            self._read_soon()
        buffer[:size] = data[:size]
        protocol.buffer_updated(size)

    def pause_reading(self) -> None:
        self._reading_paused = True

    def resume_reading(self) -> None:
        self._reading_paused = False
        self._read_soon()

    def is_reading(self) -> bool:
        return not self._reading_paused and not self._closing

    # --- sending ----------------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._write_closed and not self._closing:
            raise RuntimeError("Cannot call write() after write_eof()")
        if not data or self._write_closed or not self.machine.alive:
            return
        peer = self.peer
        if self._received and self._received[-1] is _Signal.RESET:
            # A reset has arrived but has not been read yet. A write also reports it.
            self._call_soon(self._mark_lost, _reset_error())
            return
        if peer._lost and peer.machine.alive:
            self._reset_later()
            return
        peer._enqueue_from_peer(bytes(data))
        if not peer.machine.alive:
            self.probe()
        if peer._unread_bytes - SOCKET_BUFFER_BYTES > self._high_water and not self._writing_paused:
            self._writing_paused = True
            self._protocol.pause_writing()

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview]) -> None:
        self.write(b"".join(list_of_data))

    def _on_peer_read(self) -> None:
        """Resume writing or finish closing, now that the peer has read some data."""
        if self._lost:
            return
        if self._writing_paused and self.get_write_buffer_size() <= self._low_water:
            self._writing_paused = False
            self._protocol.resume_writing()
        if self._closing and not self.get_write_buffer_size():
            self._finish_close()

    def get_write_buffer_size(self) -> int:
        size = self.peer._unread_bytes - SOCKET_BUFFER_BYTES
        return size if size > 0 else 0

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._low_water, self._high_water

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        high = high if high is not None else 64 << 10 if low is None else 4 * low
        low = low if low is not None else high // 4
        if not high >= low >= 0:
            raise ValueError(f"high ({high!r}) must be >= low ({low!r}) must be >= 0")
        self._high_water, self._low_water = high, low

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        if not self._write_closed and self.machine.alive:
            self._write_closed = True
            self.peer._enqueue_from_peer(_Signal.END_OF_STREAM)

    # --- closing --------------------------------------------------------------------------------------

    def is_closing(self) -> bool:
        return self._closing

    def close(self) -> None:
        """Close the connection. Data that was already written is still sent."""
        if self._closing or not self.machine.alive:
            return
        self.write_eof()
        self._closing = True
        self._read_soon()
        if not self.get_write_buffer_size():
            self._finish_close()

    def _finish_close(self) -> None:
        """Finish closing once the write buffer is empty. If received data is unread, the kernel also sends a reset."""
        if any(isinstance(item, bytes) for item in self._received):
            self._reject_data()
        self._mark_lost(None)

    def _reject_data(self) -> None:
        if not self.peer._lost:
            self.peer._enqueue_from_peer(_Signal.RESET)

    def abort(self) -> None:
        """Reset the connection, and drop the written data that has not arrived yet."""
        self._force_close(None)

    def _force_close(self, error: Exception | None) -> None:
        if self._lost or not self.machine.alive:
            return
        self.peer._drop_in_flight()
        self.peer._enqueue_from_peer(_Signal.RESET)
        self._mark_lost(error)

    def reset_connection(self) -> None:
        """Simulate a reset by the network: both ends see a reset, and the data in flight is lost."""
        for end in (self, self.peer):
            end._drop_in_flight()
            end._enqueue_from_peer(_Signal.RESET)

    def on_peer_killed(self, dead: SimulatedTransport) -> None:
        """Handle the death of the peer process: deliver the data in its kernel's buffer, and then a reset."""
        while self._unread_bytes > SOCKET_BUFFER_BYTES and self._in_flight:
            _, item, _ = self._in_flight.pop()
            if isinstance(item, bytes):
                self._unread_bytes -= len(item)
        self._enqueue_from_peer(_Signal.RESET)

    def probe(self) -> None:
        """Retransmit to a peer that lost power. If its host is up again, unread data causes a reset."""
        if self.peer._unread_bytes and self.remote[0] in self._simulation.machines:
            self._simulation.after(self._network.random.uniform(0, MAX_PROBE_DELAY_S), self._on_probe_reply)

    def _on_probe_reply(self) -> None:
        if self.machine.alive and not self._lost:
            self._enqueue_from_peer(_Signal.RESET)

    def _reset_later(self) -> None:
        """Schedule the reset that is caused by writing to a closed peer."""
        # This reset bypasses the receive queue, so that a writer sees it even while reading is paused.
        if self._network.is_open_both_ways(self.local[0], self.remote[0]):
            delay_s = self._network.sample_delay_s(self.remote[0], self.local[0])
            self.machine.loop.call_later(delay_s, self._mark_lost, _reset_error(), context=self._context)

    def _drop_in_flight(self) -> None:
        self._unread_bytes -= sum(len(item) for _, item, _ in self._in_flight if isinstance(item, bytes))
        self._in_flight.clear()

    def _mark_lost(self, error: Exception | None) -> None:
        if self._lost:
            return
        self._lost = self._closing = self._write_closed = True
        self.machine.transports.pop(self)
        if self._opened:
            self._call_soon(self._protocol.connection_lost, error)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return {"sockname": self.local, "peername": self.remote}.get(name, default)

    def set_protocol(self, protocol: StreamProtocol) -> None:
        self._protocol = protocol

    def get_protocol(self) -> StreamProtocol:
        return self._protocol
