"""Size and rate limits that protect an HTTP/2 connection from its peer (see docs/internals/http2.md)."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Http2Limits:
    """The size and rate limits that an HTTP/2 connection imposes on its peer.

    Sizes are in bytes and rates in frames per second. A burst is the number of frames allowed before the rate applies.
    """

    max_streams: int = 1_000
    """Maximum number of concurrent streams (SETTINGS_MAX_CONCURRENT_STREAMS). Further streams get REFUSED_STREAM."""
    max_frame_bytes: int = 16_384
    """Maximum frame payload size (SETTINGS_MAX_FRAME_SIZE)."""
    stream_window_bytes: int = 1 << 20
    """The receive window of each stream. It must be at least 65,535."""
    connection_window_bytes: int = 8 << 20
    """The receive window of the connection, shared by all streams. It must be at least 65,535."""
    max_header_list_bytes: int = 32 << 10
    """Maximum decoded header list size (SETTINGS_MAX_HEADER_LIST_SIZE): names, values and 32 bytes per field."""
    max_block_bytes: int = 64 << 10
    """Maximum encoded size of a header block, across its HEADERS and CONTINUATION frames."""
    max_block_frames: int = 32
    """Maximum number of HEADERS and CONTINUATION frames per header block."""
    reset_burst: int = 1_000
    reset_rate: float = 100.0
    """Limits the streams that the peer resets before their response or that fail with a stream error (the Rapid Reset
    attack).
    """
    control_burst: int = 10_000
    control_rate: float = 5_000.0
    """Limits frames that cause work but carry no content: SETTINGS, PING, PRIORITY, WINDOW_UPDATE, empty DATA, unknown
    types and frames on closed streams. Sending data earns extra tokens, because the peer answers it with such frames.
    """
