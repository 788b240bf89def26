"""Tests that only a shrinking send queue counts as the progress of an upload."""

from __future__ import annotations

import asyncio
import socket
import sys

import pytest

from quorate.net.upload_progress import LARGE_UPLOAD_BYTES, UploadProgress


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the kernel's send queue")
def test_progress_is_seen_in_the_kernel_queue() -> None:
    async def main() -> None:
        ours, theirs = socket.socketpair()
        with theirs:
            transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, sock=ours)
            transport.write(bytes(LARGE_UPLOAD_BYTES))
            progress = UploadProgress()
            assert progress.sample(transport) == progress.sample(transport) == 0
            theirs.recv(LARGE_UPLOAD_BYTES)
            assert progress.sample(transport) > 0
            transport.abort()

    asyncio.run(main())
