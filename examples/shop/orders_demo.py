"""Demo: card payments that are declined, hang or lose their response, on a page that follows each order live.

    python examples/shop/orders_demo.py

This starts payments.py and three nodes that serve orders.py. The page calls a node's HTTP API directly.
"""

import argparse
import os
import subprocess
import sys
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from orders import Stock

import quorate
from quorate.testing import Cluster

HERE = Path(__file__).parent
ASSETS = {
    "/": ("text/html; charset=utf-8", (HERE / "orders.html").read_bytes()),
    "/base.css": ("text/css", (HERE / "base.css").read_bytes()),
    "/base.js": ("text/javascript", (HERE / "base.js").read_bytes()),
}


class PageHandler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        content_type, body = ASSETS.get(self.path, ("text/plain", b""))
        self.send_response(200 if body else 404)
        self.send_header("content-type", content_type)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--page", type=int, default=8080, help="port of the demo page; 0 picks a free port")
    port = parser.parse_args().page
    with suppress(KeyboardInterrupt), ExitStack() as stack:
        try:
            server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", port), PageHandler))
        except OSError as error:
            sys.exit(f"cannot listen on port {port}: {error.strerror}; choose another port with --page")
        origins = [f"http://{host}:{server.server_port}" for host in ("localhost", "127.0.0.1")]

        print("Starting the payment server and three nodes...", flush=True)
        command = [sys.executable, str(HERE / "payments.py"), "0"]
        payments = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(payments.kill)
        assert payments.stdout is not None
        os.environ["PAYMENTS_URL"] = payments.stdout.readline().strip()
        cluster = stack.enter_context(Cluster(objects=HERE / "orders.py", settings={"objects.cors_origins": origins}))
        ASSETS["/config.js"] = ("text/javascript", f'export const API = "{cluster.objects[0]}";'.encode())
        with quorate.Objects(cluster.objects, timeout=60) as shop:
            shop.call(Stock.add, "apples", 20, price=150)

        print(f"{origins[0]} shows the shop. Press Ctrl-C to stop.")
        print(f"{os.environ['PAYMENTS_URL']}/ledger lists the payments.")
        print(f"{cluster.console} is the cluster's console.", flush=True)
        server.serve_forever()


if __name__ == "__main__":
    main()
