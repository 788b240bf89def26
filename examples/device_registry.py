"""A device registry that keeps accepting readings during a partition: `python examples/device_registry.py`.

A device must have one owner, so a registration needs a quorum. Readings never conflict, so any node accepts them alone,
and the nodes merge them later. Until then, a reading is on only one disk. See docs/guides/eventual-objects.md.

Each site uses its own node over HTTP. `quorate.Objects` would fail over to the other side of this partition.
"""

import json
import sys
import time
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

import quorate
from quorate import crdt
from quorate.testing import Cluster


class AlreadyRegistered(quorate.ObjectError):
    """The device has another owner."""


class Device(quorate.Object):
    owner: str | None = None

    def register(self, owner: str) -> None:
        if self.owner not in (None, owner):
            raise AlreadyRegistered(self.key)
        self.owner = owner


class Readings(quorate.EventualObject):
    """The readings of one device on one day, which keeps the object below its limit of 1 MiB."""

    samples: crdt.Set[tuple[str, float]]

    def record(self, at: str, celsius: float) -> None:
        self.samples.add((at, celsius))  # Adding is idempotent, so a device can resend after a lost response.


def request(url: str, path: str, timeout_s: int = 30, **arguments: object) -> Any:
    """Call a method on one node, or read an object if there are no arguments."""
    headers = {"content-type": "application/json", "quorate-timeout": str(timeout_s)}
    with closing(HTTPConnection(url.removeprefix("http://"), timeout=60)) as connection:
        connection.request("POST" if arguments else "GET", path, json.dumps(arguments), headers)
        response = connection.getresponse()
        body = json.load(response)
    if response.status != 200:
        raise (TimeoutError if response.status in (503, 504) else RuntimeError)(body["detail"])
    return body


def main() -> None:
    print("Starting three nodes. Node 0 is at the depot, and node 2 at the harbor...")
    with Cluster(objects=__file__) as cluster, quorate.Objects(cluster.objects, timeout=60) as registry:
        depot, _, harbor = cluster.objects
        path = "/readings/truck-1.2030-01-02"
        at_depot, at_harbor = [["08:00", 3.5], ["08:30", 4.0]], [["09:00", 4.5], ["09:30", 6.0]]
        registry.call(Device.register, "truck-1", "ann")
        print("Ann registers the thermometer of truck-1.")

        with cluster.isolate(2):
            print("A network partition cuts off the harbor. The truck sends each reading twice to the nearest node.")
            for name, url, samples in (("depot", depot, at_depot), ("harbor", harbor, at_harbor)):
                for at, celsius in samples * 2:
                    request(url, f"{path}/record", at=at, celsius=celsius)
                stored = request(url, path)["samples"]
                print(f"  The {name} accepts the readings, and has {stored}")
                if stored != samples:
                    sys.exit(f"FAILED: the {name} should have exactly its own readings, {samples}.")
            try:
                request(harbor, "/device/truck-2/register", timeout_s=1, owner="bob")
                sys.exit("FAILED: the harbor confirmed a registration without a quorum.")
            except TimeoutError:
                print("  The harbor cannot confirm Bob's registration of truck-2, because it has no quorum.")

        print("The partition heals. Bob retries, and the nodes merge their readings.")
        cluster.wait_ready()
        registry.call(Device.register, "truck-2", "bob")
        deadline_s = time.monotonic() + 60
        for node, url in enumerate(cluster.objects):
            while (stored := request(url, path)["samples"]) != at_depot + at_harbor:
                if time.monotonic() > deadline_s:
                    sys.exit(f"FAILED: node {node} has {stored} instead of {at_depot + at_harbor}.")
                time.sleep(0.1)
            print(f"  Node {node} has {stored}")
    print("OK: both sides accepted readings, and every node has each reading exactly once.")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
