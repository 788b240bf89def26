"""Transfers snapshots between nodes in chunks, on a dedicated connection so that they never delay messages.

    sender                                    receiver
    Hello(purpose=snapshot)             ->
                                        <-    HelloAck
    SnapshotOffer(group, index, ...)    ->
    SnapshotChunk, SnapshotChunk, ...   ->    written as they arrive
                                        <-    SnapshotAck, once verified and durable

The sender's socket buffer limits the data in flight. The receiver verifies every checksum again before it accepts the
file. A receiver that rejects the snapshot replies immediately and ignores further chunks. The sender reads while it
sends, so it sees the rejection and closes the connection. While the sender waits for the acknowledgement, it sends
keep-alives, because the receiver closes idle connections.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import TypeAlias

import msgspec

from quorate.common.runtime.framing import KEEP_ALIVE, FrameEncoder, FrameError
from quorate.net.peer.connection import read_frame
from quorate.net.peer.dialer import dial
from quorate.net.peer.handshake import Handshake
from quorate.net.peer.handshake_messages import ConnectionPurpose, HandshakeError
from quorate.net.peer.listener import IncomingSnapshotConnection
from quorate.storage.disk.api import File
from quorate.storage.snapshots import CorruptSnapshotError, SnapshotInfo, SnapshotReceiver, SnapshotStore

_log = logging.getLogger(__name__)

CHUNK_BYTES = 256 << 10
CHUNK_TIMEOUT_S = 30.0
"""Time allowed for the socket to accept the next chunk."""
ACK_TIMEOUT_S = 120.0
"""Time allowed for the receiver to verify the snapshot and make it durable."""
KEEP_ALIVE_INTERVAL_S = 1.0
MAX_ACK_BYTES = 4096
MAX_NON_MEMBER_SNAPSHOT_BYTES = 1 << 20


class SnapshotOffer(msgspec.Struct, frozen=True, tag="SnapshotOffer"):
    """Announces a snapshot file of `size_bytes`, sent by the leader of `term`, before its chunks."""

    group: int
    term: int
    index: int
    index_term: int
    size_bytes: int
    service: str
    replica_ids: tuple[int, int] = (0, 0)
    """The sending and the receiving replica. A node may still run an earlier replica of the same group."""


class SnapshotChunk(msgspec.Struct, frozen=True, tag="SnapshotChunk", gc=False):
    """One contiguous range of bytes of the snapshot file that is being transferred."""

    offset: int
    data: bytes


class SnapshotAck(msgspec.Struct, frozen=True, tag="SnapshotAck"):
    """The final reply in a snapshot transfer, which confirms that the snapshot is durable or reports an error."""

    error_message: str | None
    is_corrupt: bool = False
    """Whether the file arrived complete but corrupt, either at the source or in transit."""


_TransferMessage: TypeAlias = SnapshotOffer | SnapshotChunk


class SnapshotTransferError(Exception):
    """A snapshot transfer failed. The consensus protocol will request the snapshot again."""


class SuspectSnapshotError(SnapshotTransferError):
    """A snapshot transfer failed, possibly because the sender's file is corrupt. Verify it before retrying."""


async def send_snapshot(
    handshake: Handshake,
    address: tuple[str, int],
    peer: int,
    snapshots: SnapshotStore,
    info: SnapshotInfo,
    group: int,
    term: int,
    replica_ids: tuple[int, int] = (0, 0),
) -> None:
    """Send one snapshot file, and wait until the peer has stored it durably.

    Every failure is reported as one of these errors, so that a faulty peer cannot stop this node.

    Raises:
        SnapshotTransferError: The transfer failed or the peer rejected the snapshot.
        HandshakeError: One node rejected the other.
    """
    try:
        # Open the file once for all chunks, because a newer snapshot may unlink it during the transfer.
        file = snapshots.open_file(info)
    except OSError as error:
        raise SuspectSnapshotError(f"the snapshot cannot be opened: {error}") from None
    try:
        await _send_file(handshake, address, peer, file, info, group, term, replica_ids)
    finally:
        file.close()


async def _send_file(
    handshake: Handshake,
    address: tuple[str, int],
    peer: int,
    file: File,
    info: SnapshotInfo,
    group: int,
    term: int,
    replica_ids: tuple[int, int],
) -> None:
    try:
        reader, writer, reply_body, principal = await dial(handshake, address, peer, ConnectionPurpose.SNAPSHOT)
    except HandshakeError:
        raise
    except TimeoutError:
        raise SnapshotTransferError(f"timed out connecting to node {peer}") from None
    except Exception as error:
        raise SnapshotTransferError(f"node {peer} cannot be reached: {error or 'it closed the connection'}") from None
    offer = SnapshotOffer(group, term, info.index, info.term, info.size_bytes, info.service, replica_ids)
    try:
        handshake.verify_reply(peer, reply_body, principal)
        ack = msgspec.msgpack.decode(await _send_chunks(handshake, reader, writer, file, offer), type=SnapshotAck)
    except TimeoutError:
        raise SnapshotTransferError(f"timed out waiting for node {peer}") from None
    except SnapshotTransferError, HandshakeError:
        raise
    except Exception as error:
        raise SnapshotTransferError(f"node {peer}: {type(error).__name__}: {error}") from error
    finally:
        # Any unsent data is no longer needed.
        writer.transport.abort()
    if ack.error_message is not None:
        error_type = SuspectSnapshotError if ack.is_corrupt else SnapshotTransferError
        raise error_type(f"node {peer}: {ack.error_message}")


async def _send_chunks(
    handshake: Handshake, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, file: File, offer: SnapshotOffer
) -> bytes:
    """Send the offer and all chunks, and return the acknowledgement frame.

    Stop early if the peer rejects the snapshot.
    """
    encoder = FrameEncoder()
    ack_task = asyncio.get_running_loop().create_task(read_frame(reader, MAX_ACK_BYTES), name="snapshot-ack")
    # Retrieve the exception so that asyncio does not log it. A read failure also makes sending fail, which reports it.
    ack_task.add_done_callback(lambda done: done.cancelled() or done.exception())
    try:
        writer.write(encoder.encode(offer))
        offset = 0
        while offset < offer.size_bytes and not ack_task.done():
            handshake.check_revocation(writer.transport)
            handshake.check_trust(writer.transport)
            try:
                data = file.read_at(offset, CHUNK_BYTES)
            except OSError as error:
                raise SuspectSnapshotError(f"cannot read the local snapshot file at offset {offset}: {error}") from None
            if not data:
                raise SuspectSnapshotError(f"the local snapshot file ended after {offset} of {offer.size_bytes} bytes")
            writer.write(encoder.encode(SnapshotChunk(offset, data)))
            offset += len(data)
            async with asyncio.timeout(CHUNK_TIMEOUT_S):
                await writer.drain()
            # Yield to the event loop between chunks.
            await asyncio.sleep(0)
        async with asyncio.timeout(ACK_TIMEOUT_S):
            while not ack_task.done():
                writer.write(KEEP_ALIVE)
                await asyncio.wait([ack_task], timeout=KEEP_ALIVE_INTERVAL_S)
        return ack_task.result()
    finally:
        ack_task.cancel()


class _IncomingSnapshot:
    """The progress of one snapshot file that is being received from a peer in chunks."""

    def __init__(self, peer: int, offer: SnapshotOffer, receiver: SnapshotReceiver) -> None:
        self.peer = peer
        self.offer = offer
        self.receiver = receiver
        self.received_bytes = 0
        self.finish_task: asyncio.Task[None] | None = None


class SnapshotTransferHandler:
    """Receives snapshots from peers and stores them, then calls `on_received(peer, offer)` for each durable one."""

    def __init__(
        self,
        snapshots: SnapshotStore,
        service_of: Callable[[int], str | None],
        on_received: Callable[[int, SnapshotOffer], Awaitable[None]],
        is_member: Callable[[int], bool] = lambda peer: True,
        admit: Callable[[SnapshotOffer], bool] = lambda offer: True,
        is_shard: Callable[[int], bool] = lambda group: False,
    ) -> None:
        """Create the handler.

        `service_of` returns the service of a group that this node runs, and None for any other group.

        A peer for which `is_member` is False may send only a small snapshot, such as the membership.

        `admit` decides whether the node has the disk space for a valid offer.

        A peer with a data node's certificate may send only the groups for which `is_shard` is True.
        """
        self._snapshots = snapshots
        self._service_of = service_of
        self._on_received = on_received
        self._is_member = is_member
        self._admit = admit
        self._is_shard = is_shard
        self._decoder = msgspec.msgpack.Decoder(_TransferMessage)
        self._incoming: dict[IncomingSnapshotConnection, _IncomingSnapshot] = {}
        self._rejected: set[IncomingSnapshotConnection] = set()
        """Connections whose snapshot was rejected. Their in-flight chunks are ignored until the sender closes them."""

    def on_frame(self, connection: IncomingSnapshotConnection, peer: int, body: bytes) -> None:
        """Handle an offer or a chunk.

        An invalid frame raises `FrameError` or `msgspec.DecodeError`, which closes the connection.
        """
        message: SnapshotOffer | SnapshotChunk = self._decoder.decode(body)
        if connection in self._rejected:
            return
        incoming = self._incoming.get(connection)
        if isinstance(message, SnapshotOffer):
            if incoming is not None:
                raise FrameError("a second snapshot was offered on one connection")
            self._on_offer(connection, peer, message)
        elif incoming is None:
            raise FrameError("received a snapshot chunk before its offer")
        else:
            self._on_chunk(connection, peer, incoming, message)

    def on_close(self, connection: IncomingSnapshotConnection) -> None:
        self._rejected.discard(connection)
        incoming = self._incoming.pop(connection, None)
        if incoming is not None and incoming.finish_task is None:
            _log.warning("the transfer of a snapshot of group %d was interrupted", incoming.offer.group)
            incoming.receiver.abort()

    def _on_offer(self, connection: IncomingSnapshotConnection, peer: int, offer: SnapshotOffer) -> None:
        expected_service = self._service_of(offer.group)
        if expected_service != offer.service:
            self._reject(
                connection, f"group {offer.group} runs {expected_service!r} on this node, not {offer.service!r}"
            )
            return
        if connection.principal.is_data_node and not self._is_shard(offer.group):
            self._reject(connection, f"node {peer} is a data node, and group {offer.group} is not a shard")
            return
        if offer.size_bytes > MAX_NON_MEMBER_SNAPSHOT_BYTES and not self._is_member(peer):
            self._reject(connection, f"node {peer} is not yet known as a member")
            return
        if not self._supersede(connection, offer):
            return
        if not self._admit(offer):
            self._reject(connection, f"not enough disk space for a snapshot of {offer.size_bytes} bytes")
            return
        _log.info(
            "node %d is sending a snapshot of group %d at index %d, %d bytes",
            peer,
            offer.group,
            offer.index,
            offer.size_bytes,
        )
        try:
            receiver = self._snapshots.receive(
                offer.group, offer.index, offer.index_term, offer.size_bytes, offer.service
            )
        except (OSError, ValueError) as error:
            self._reject(connection, f"cannot store the snapshot: {error}")
            return
        self._incoming[connection] = _IncomingSnapshot(peer, offer, receiver)

    def _supersede(self, connection: IncomingSnapshotConnection, offer: SnapshotOffer) -> bool:
        """Abort other transfers for the offer's group.

        If one is from a higher term, reject this offer instead and return False.
        """
        in_progress = [
            (other_connection, incoming)
            for other_connection, incoming in self._incoming.items()
            if incoming.offer.group == offer.group and incoming.finish_task is None
        ]
        for _, incoming in in_progress:
            term = incoming.offer.term
            if term > offer.term:
                error_message = f"node {incoming.peer} is already sending a snapshot as the leader of term {term}"
                self._reject(connection, error_message)
                return False
        for other_connection, incoming in in_progress:
            _log.info("a snapshot of group %d from node %d is superseded by a newer one", offer.group, incoming.peer)
            del self._incoming[other_connection]
            incoming.receiver.abort()
            other_connection.abort()
        return True

    def _on_chunk(
        self, connection: IncomingSnapshotConnection, peer: int, incoming: _IncomingSnapshot, chunk: SnapshotChunk
    ) -> None:
        if incoming.finish_task is not None or chunk.offset != incoming.received_bytes:
            raise FrameError(f"received a chunk at offset {chunk.offset}, expected offset {incoming.received_bytes}")
        try:
            incoming.receiver.write(chunk.offset, chunk.data)
        except OSError as error:
            self._incoming.pop(connection).receiver.abort()
            self._reject(connection, f"cannot store the snapshot: {error}")
            return
        incoming.received_bytes += len(chunk.data)
        if incoming.received_bytes >= incoming.offer.size_bytes:
            loop = asyncio.get_running_loop()
            incoming.finish_task = loop.create_task(self._finish(connection, peer, incoming), name="snapshot-finish")

    async def _finish(self, connection: IncomingSnapshotConnection, peer: int, incoming: _IncomingSnapshot) -> None:
        try:
            await incoming.receiver.finish()
            await self._on_received(peer, incoming.offer)
        except Exception as error:
            _log.error("a snapshot from node %d was not accepted: %s", peer, error)
            self._send_ack(connection, f"not accepted: {error}", is_corrupt=isinstance(error, CorruptSnapshotError))
            return
        self._send_ack(connection, None)

    def _reject(self, connection: IncomingSnapshotConnection, error_message: str) -> None:
        self._rejected.add(connection)
        self._send_ack(connection, error_message)

    def _send_ack(
        self, connection: IncomingSnapshotConnection, error_message: str | None, *, is_corrupt: bool = False
    ) -> None:
        transport = connection.transport
        if transport is not None:
            transport.write(FrameEncoder().encode(SnapshotAck(error_message, is_corrupt)))
