"""The objects that the nodes serve under systemd, and their client. It runs on the machines, with the installed wheel.

`write PREFIX` prints each key once a write to etcd and a call of an object were acknowledged. `check` reads such keys.
"""

import itertools
import os
import sys
import threading
from contextlib import suppress

import quorate


class Counter(quorate.Object):
    count: int = 0

    def add(self) -> None:
        self.count += 1


def main() -> None:
    urls = [f"https://10.0.0.{number}:8000" for number in (1, 2, 3)]
    ca, cert, key_file = (os.environ[f"QUORATE_{name}"] for name in ("CA", "CERT", "KEY"))
    with (
        quorate.Client(timeout=60) as client,
        quorate.Objects(urls, ca=ca, cert=cert, key=key_file, timeout=60) as objects,
    ):
        if sys.argv[1] == "check":
            counts = {counter.key: counter.count for counter in objects.list(Counter)}
            lost = [
                key for key in sys.stdin.read().split() if client.get(f"shop/{key}") is None or counts.get(key) != 1
            ]
            assert not lost, lost
            return
        for number in itertools.count():
            key = f"{sys.argv[2]}-{number}"
            with suppress(quorate.QuorateError):
                client.put(f"shop/{key}", "value")
                objects.call(Counter.add, key)
                print(key, flush=True)
            threading.Event().wait(0.1)  # Limits the load, like `e2e.cluster.pause`, which the machines do not have.


if __name__ == "__main__":
    main()
