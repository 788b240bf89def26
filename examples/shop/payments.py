"""A stand-in for a payment provider, with a ledger in memory. It does not use Quorate.

    python payments.py [PORT]

    POST /charge  {"key", "card", "cents"}   charge the card, unless the key already has a payment
    POST /resolve {"key"}                    void the key, unless it already has a payment
    GET  /ledger                             list the payments by key

Both POST requests return the key's payment. Like a real provider's test cards, three card names cause failures:

    declines   the charge is declined
    drops      the card is charged, but the response is lost
    hangs      the request is delayed until just after the shop has voided its key
"""

import json
import sys
import threading
from contextlib import suppress
from dataclasses import asdict, dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


@dataclass
class Payment:
    status: str
    cents: int = 0
    receipt: str = ""
    charge_requests: int = 0


class Ledger:
    """The payments by idempotency key. The first request for a key decides its status forever."""

    def __init__(self) -> None:
        self.payments: dict[str, Payment] = {}
        self._lock = threading.Condition()

    def charge(self, key: str, card: str, cents: int) -> Payment:
        with self._lock:
            if card == "hangs":
                self._lock.wait_for(lambda: key in self.payments)
            if key not in self.payments:
                receipt = f"receipt {len(self.payments) + 1}"
                self.payments[key] = Payment("declined") if card == "declines" else Payment("charged", cents, receipt)
            self.payments[key].charge_requests += 1
            return self.payments[key]

    def resolve(self, key: str) -> Payment:
        with self._lock:
            self._lock.notify_all()
            return self.payments.setdefault(key, Payment("voided"))


class Handler(BaseHTTPRequestHandler):
    ledger = Ledger()

    def do_GET(self) -> None:
        self._send({key: asdict(payment) for key, payment in self.ledger.payments.copy().items()})

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        payment = self.ledger.resolve(**request) if self.path == "/resolve" else self.ledger.charge(**request)
        if request.get("card") != "drops":
            self._send(asdict(payment))

    def _send(self, body: object) -> None:
        with suppress(ConnectionError):  # The shop has stopped waiting.
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_: object) -> None:
        pass


class Server(ThreadingHTTPServer):
    request_queue_size = 256


if __name__ == "__main__":
    with (
        suppress(KeyboardInterrupt),
        Server(("127.0.0.1", int(sys.argv[1]) if sys.argv[1:] else 8090), Handler) as server,
    ):
        print(f"http://127.0.0.1:{server.server_port}", flush=True)
        server.serve_forever()
