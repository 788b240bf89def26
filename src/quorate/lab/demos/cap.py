"""During a partition, an isolated node must either refuse a read or risk a stale answer.

Node 2 is cut off. Ann books a seat through the other two nodes. Bob can reach only node 2, where he tries to read the
seat and to book another one. The broken run chooses availability for the read, by making it an eventual read.

Both runs then choose availability for data that can be merged: in a second cluster with the same partition, Ann and Bob
join a waiting list, which is an eventually consistent object. The diagram does not show this part.
"""

from __future__ import annotations

import json
from typing import Final

from quorate import crdt
from quorate.lab.checking.linearizability import Verdict, check
from quorate.lab.checking.models import KV
from quorate.lab.comparison.objects import call_eventual, objects_service, router_of
from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.cluster import scripted_cluster
from quorate.objects.model.eventual_object import EventualObject
from quorate.objects.protocol.messages import Call, ObjectName

ISOLATED_NODE: Final = 2
BOB_NODE: Final = 2


class WaitingList(EventualObject):
    """The passengers who wait for a seat. Unlike bookings, concurrent additions do not conflict."""

    names: crdt.Set[str]

    def join(self, name: str) -> list[str]:
        self.names.add(name)
        return sorted(self.names)

    def read(self) -> list[str]:
        return sorted(self.names)


def run(broken: bool) -> Outcome:
    waiting_list = _join_waiting_list()
    with scripted_cluster() as cluster:
        ann, bob = cluster.client("ann", node=0), cluster.client("bob", node=BOB_NODE)
        cluster.put(ann, "seat1", "free")
        cluster.start_diagram()

        cluster.isolate(ISOLATED_NODE)
        ann_booked = cluster.put(ann, "seat1", "ann")
        cluster.wait(0.01)
        seat = cluster.get(bob, "seat1", strong=not broken)
        anomaly = check(cluster.history, KV).verdict is not Verdict.VALID
        if anomaly:
            cluster.note("bob", "violation", "stale read")

        bob_booked = cluster.put(bob, "seat2", "bob")
        bob_side = "minority" if BOB_NODE == ISOLATED_NODE else "majority"
        return Outcome(
            cluster.events(),
            f"On the majority side, Ann's write {'succeeded' if ann_booked else 'failed'}. On the {bob_side} side, "
            f"Bob's read {'failed' if seat is None else f'returned {seat!r}'} and his write "
            f"{'succeeded' if bob_booked else 'was not acknowledged'}. "
            f"The history is {'not ' if anomaly else ''}linearizable. {waiting_list}",
            anomaly,
        )


def _join_waiting_list() -> str:
    """Write to an eventually consistent object on both sides of the partition, heal it, and describe the results."""
    with scripted_cluster(services=[objects_service(WaitingList)]) as cluster:
        testbed = cluster.testbed

        def call(node: int, method: str, **arguments: str) -> str:
            request = Call(method, json.dumps(arguments).encode())
            response = call_eventual(router_of(testbed, node), ObjectName("waiting_list", "flight"), request)
            return " and ".join(json.loads(testbed.run(testbed.cluster.machine(node), response).value))

        cluster.isolate(ISOLATED_NODE)
        ann_sees, bob_sees = call(0, "join", name="Ann"), call(BOB_NODE, "join", name="Bob")
        cluster.reconnect(ISOLATED_NODE)
        testbed.wait_for(lambda: call(0, "read") == call(BOB_NODE, "read"))
        return (
            f"An eventually consistent waiting list accepted both of them: Ann's node listed {ann_sees}, and Bob's "
            f"listed {bob_sees}. After healing, both list {call(0, 'read')}."
        )
