"""The application of the chart's tests. The nodes serve its class, and a pod runs its functions as a client."""

from __future__ import annotations

import itertools
import json
import os
import ssl
import sys
import threading
from collections.abc import Callable
from http.client import HTTPException
from urllib.request import urlopen

import quorate

CA, CERT, KEY = "/tls/ca.pem", "/tls/client-shop.pem", "/tls/client-shop.key"
PAUSE_S = 0.1


class Receipt(quorate.Object):
    times_recorded: int = 0

    def record(self) -> None:
        self.times_recorded += 1


def connect(timeout_s: float) -> tuple[quorate.Client, quorate.Objects]:
    return (
        quorate.Client("https://quorate.quorate.svc:2379", ca=CA, cert=CERT, key=KEY, timeout=timeout_s),
        quorate.Objects("https://quorate-objects.quorate.svc:8000", ca=CA, cert=CERT, key=KEY, timeout=timeout_s),
    )


def write_forever() -> None:
    """Write new keys to etcd and to objects, and print the outcome of each write."""
    etcd, objects = connect(timeout_s=10)
    threading.Thread(target=_report_clusters).start()
    threading.Thread(target=_write_keys, args=("etcd", lambda key: etcd.put(key, key))).start()
    _write_keys("objects", lambda key: objects.call(Receipt.record, key))


def _write_keys(service: str, write: Callable[[str], object]) -> None:
    for number in itertools.count():
        key = f"{service}-{number}"
        try:
            write(key)
            line = f"acknowledged {key}\n"
        except quorate.QuorateError as error:
            line = f"failed {key} {error!r}\n"
        os.write(sys.stdout.fileno(), line.encode())  # Unlike `print`, this cannot mix the lines of two threads.
        threading.Event().wait(PAUSE_S)  # Limits the rate. The pod cannot import the tests' `pause`.


def _report_clusters() -> None:
    """Print the ID of each cluster that answers. New connections reach all pods of the Service."""
    context = ssl.create_default_context(cafile=CA)
    context.load_cert_chain(CERT, KEY)
    request = json.dumps({"key": "AA==", "serializable": True}).encode()
    while True:
        try:
            with urlopen("https://quorate.quorate.svc:2379/v3/kv/range", request, 2, context=context) as response:
                line = f"cluster {json.load(response)['header']['cluster_id']}\n"
        except (OSError, HTTPException) as error:
            line = f"unavailable {error!r}\n"
        os.write(sys.stdout.fileno(), line.encode())
        threading.Event().wait(3 * PAUSE_S)


def print_stored_keys() -> None:
    """Print the keys that have the right value. A call that was applied twice leaves a wrong one."""
    etcd, objects = connect(timeout_s=120)
    with etcd, objects:
        print(*(entry.key for entry in etcd.scan("etcd-") if entry.text == entry.key))
        print(*(receipt.key for receipt in objects.list(Receipt) if receipt.times_recorded == 1))
