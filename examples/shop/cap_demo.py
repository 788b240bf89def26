"""Demo: during a network partition, the stock stays consistent and the carts stay available (the CAP trade-off).

    python examples/shop/cap_demo.py

This starts three nodes that serve shop.py, and shows a page at http://localhost:8080 on which Ann shops from two
devices. Her phone uses node 0, and her laptop uses node 2. A button cuts node 2 off from the other nodes.

The nodes are ordinary processes that know nothing about the demo. They reach each other through the proxy of the test
`Cluster`, which stops forwarding their traffic. The page shows their responses unchanged.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
import urllib.error
import urllib.request
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from shop import Cart, Stock

import quorate
from quorate.testing import Cluster, Partition

HERE = Path(__file__).parent
ASSETS = {
    "/": ("text/html; charset=utf-8", HERE / "cap.html"),
    "/base.css": ("text/css", HERE / "base.css"),
    "/base.js": ("text/javascript", HERE / "base.js"),
}
JSON = "application/json"
FORWARDED_HEADERS = ("content-type", "quorate-consistency", "quorate-require-leader", "quorate-timeout")
MINORITY_NODE = 2
DETECTION_TIMEOUT_S = 10.0


def send_request(url: str, body: bytes | None, headers: dict[str, str]) -> tuple[int, bytes]:
    """Send one request to one node, and return the status and body. `quorate.Objects` would fail over instead."""
    try:
        with urllib.request.urlopen(urllib.request.Request(url, body, headers), timeout=30) as response:
            return response.status, response.read()
    except urllib.error.HTTPError as error:
        return error.code, error.read()
    except OSError as error:
        return HTTPStatus.BAD_GATEWAY, json.dumps({"detail": f"the node did not respond: {error}"}).encode()


class Network:
    """Partitions and heals the network between the nodes."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._partition: Partition | None = None

    @property
    def is_partitioned(self) -> bool:
        return self._partition is not None

    def partition(self) -> None:
        """Isolate one node, and wait until both sides have noticed.

        Before that, a purchase would time out with an unknown outcome, and could take effect after healing.
        """
        self._partition = self._cluster.isolate(MINORITY_NODE)
        self._cluster.wait_ready()
        url = f"{self._cluster.objects[MINORITY_NODE]}/-/nodes"
        deadline_s = time.monotonic() + DETECTION_TIMEOUT_S
        while time.monotonic() < deadline_s:
            if send_request(url, None, {"quorate-require-leader": "true"})[0] != HTTPStatus.OK:
                return
            time.sleep(0.05)

    def heal(self) -> None:
        partition, self._partition = self._partition, None
        if partition is not None:
            partition.heal()


def create_page_server(cluster: Cluster, port: int) -> ThreadingHTTPServer:
    network = Network(cluster)
    actions = {"/network/partition": network.partition, "/network/heal": network.heal}

    class PageHandler(BaseHTTPRequestHandler):
        """Serves the page, controls the network, and forwards a request for `/node/N/PATH` to node N."""

        def do_GET(self) -> None:
            if self.path in ASSETS:
                content_type, file = ASSETS[self.path]
                self._send(HTTPStatus.OK, file.read_bytes(), content_type)
            elif self.path == "/network":
                self._send(HTTPStatus.OK, json.dumps({"is_partitioned": network.is_partitioned}).encode())
            else:
                self._forward(None)

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers.get("content-length", 0)))
            if self.path in actions:
                actions[self.path]()
                self._send(HTTPStatus.OK, b"null")
            else:
                self._forward(body)

        def _forward(self, body: bytes | None) -> None:
            headers = {name: self.headers[name] for name in FORWARDED_HEADERS if name in self.headers}
            for node, url in enumerate(cluster.objects):
                if self.path.startswith(f"/node/{node}/"):
                    self._send(*send_request(url + self.path.removeprefix(f"/node/{node}"), body, headers))
                    return
            self._send(HTTPStatus.NOT_FOUND, b"null")

        def _send(self, status: int, body: bytes, content_type: str = JSON) -> None:
            with suppress(ConnectionError):  # The browser has left the page.
                self.send_response(status)
                self.send_header("content-type", content_type)
                self.send_header("content-length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    try:
        return ThreadingHTTPServer(("127.0.0.1", port), PageHandler)
    except OSError as error:
        sys.exit(f"cannot listen on port {port}: {error.strerror}; choose another port with --page")


def fill_shop(cluster: Cluster) -> None:
    with quorate.Objects(cluster.objects[0], timeout=60, eventual_consistency="all") as client:
        client.call(Stock.add, "apples", 20, 2)
        for product in ("bread", "milk"):
            client.call(Cart.add, "ann", product)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--page", type=int, default=8080, help="port of the demo page; 0 picks a free port")
    options = parser.parse_args()
    print("Starting three nodes...", flush=True)
    with (
        suppress(KeyboardInterrupt),
        Cluster(objects=HERE / "shop.py") as cluster,
        create_page_server(cluster, options.page) as server,
    ):
        fill_shop(cluster)
        print(f"http://localhost:{server.server_port} shows the shop. Press Ctrl-C to stop.")
        print(f"{cluster.console} is the cluster's console.", flush=True)
        server.serve_forever()


if __name__ == "__main__":
    main()
