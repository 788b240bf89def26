"""Tests for the outbound HTTP requests that objects schedule."""

from __future__ import annotations

import asyncio
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

from quorate.objects.protocol.messages import OutboundRequest
from quorate.objects.worker.environment import real_environment


def test_outbound_request_is_not_resent_with_a_new_key_after_too_old() -> None:
    keys: list[str] = []

    class Receiver(BaseHTTPRequestHandler):
        """Records the idempotency key and rejects the request as too old."""

        def do_POST(self) -> None:
            keys.append(self.headers["idempotency-key"])
            self.rfile.read(int(self.headers["content-length"]))
            body = b'{"code":"too_old","now_ms":1800000120000}'
            self.send_response(400)
            self.send_header("content-type", "application/problem+json")
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *arguments: object) -> None: ...

    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            url = f"http://127.0.0.1:{server.server_port}/stock/apples/add"
            assert asyncio.run(_post(OutboundRequest(1, url, b"{}", (("Idempotency-Key", "first"),)))) == 400
        finally:
            server.shutdown()
    assert keys == ["first"]


async def _post(request: OutboundRequest) -> int:
    return await real_environment().post(request)
