"""Checks that stored entries and snapshots decode, and treats a failure as an unknown format instead of corruption.

This data has passed its checksums. If it does not decode, another release wrote it, so every failure here is an
`UnknownFormatError`. It must never be reported as corruption: all nodes would then quarantine the same healthy data.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import msgspec

from quorate.common.runtime import format_version
from quorate.consensus.api.membership import decode_configuration, is_configuration
from quorate.consensus.api.records import Entry, RecoveredState
from quorate.consensus.api.replica import ConsensusProtocol
from quorate.node.replication.messages import PayloadCodec
from quorate.node.replication.snapshot_header import SnapshotHeader, decode_header
from quorate.services.api import Store

_DECODE_ERRORS = (ValueError, LookupError, msgspec.DecodeError, struct.error)


@contextmanager
def decoding(description: str) -> Iterator[None]:
    """Convert a decoding error in the block to an `UnknownFormatError` whose message includes `description`."""
    try:
        yield
    except _DECODE_ERRORS as error:
        raise format_version.undecodable_error(description, error) from error


def check_log(service: str, recovered: RecoveredState, protocol: ConsensusProtocol, store: Store) -> None:
    """Check that a group's hard state, configurations and commands decode. The store is not changed.

    Raises:
        UnknownFormatError: A record does not decode.
    """
    with decoding(f"the state of {service} in the log"):
        protocol.term_of(recovered.state)
        if recovered.compacted.configuration:
            decode_configuration(recovered.compacted.configuration)
    codec = PayloadCodec()
    for entry in recovered.entries:
        try:
            if is_configuration(entry.payload):
                decode_configuration(entry.payload)
            elif entry.payload:
                for batch in codec.decode(entry.payload).batches:
                    store.check_commands(batch.commands)
        except _DECODE_ERRORS as error:
            raise format_version.undecodable_error(f"entry {entry.index} in the log of {service}", error) from error


def load_snapshot(description: str, chunks: Iterable[bytes], store: Store) -> SnapshotHeader:
    """Load a whole snapshot into a store without yielding to the event loop, and return its header.

    Raises:
        UnknownFormatError: The snapshot does not decode. The message includes `description`.
    """
    remaining = iter(chunks)
    with decoding(description):
        header = decode_header(next(remaining, b""))
        store.cluster_format = header.format
        loader = store.restore()
        for chunk in remaining:
            loader.feed(chunk)
        loader.finish()
    return header


def apply_entries(store: Store, entries: Iterable[Entry], time_ms: int = 0) -> int:
    """Apply log entries, committed or not, and return the log's timestamp after them.

    `time_ms` is the log's timestamp before the entries. Raises msgspec.`DecodeError` or `UnknownFormatError`.
    """
    codec = PayloadCodec()
    for entry in entries:
        if entry.payload and not is_configuration(entry.payload):
            payload = codec.decode(entry.payload)
            store.cluster_format = max(store.cluster_format, payload.format)
            time_ms = max(time_ms, payload.time_ms)
            for batch in payload.batches:
                applied_count = 0
                while applied_count < len(batch.commands):
                    try:
                        applied_count += len(store.apply(batch.commands[applied_count:], time_ms))
                    except format_version.UndecodableCommandError as error:
                        raise format_version.undecodable_error(f"entry {entry.index} in a log", error) from error
    return time_ms


def effective_entries(recovered: RecoveredState, protocol: ConsensusProtocol) -> Iterator[Entry]:
    """Yield the entries that a replica would apply once the gaps in its log are filled.

    In Paxos, an entry with commands is void unless it directly follows a valid entry of the same ballot.
    """
    index, term = recovered.compacted.index, recovered.compacted.term
    for entry in recovered.entries:
        is_contiguous = (entry.index, entry.term) == (index + 1, term)
        if is_contiguous or not protocol.allows_gaps or not entry.payload or is_configuration(entry.payload):
            index, term = entry.index, entry.term
            yield entry
