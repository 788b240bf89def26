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
from quorate.lab.comparison.objects import call_eventual, objects_service, router_of
from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.cluster import scripted_cluster
from quorate.objects.model.eventual_object import EventualObject
from quorate.objects.protocol.messages import Call, ObjectName
from quorate.player.text import Text

ISOLATED_NODE: Final = 2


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
        ann, bob = cluster.client("ann", node=0), cluster.client("bob", node=ISOLATED_NODE)
        cluster.put(ann, "seat1", "free")
        cluster.start_diagram(Text("Ann books a seat on the majority side of a partition."))

        cluster.isolate(ISOLATED_NODE)
        ann_booked = cluster.put(ann, "seat1", "ann")
        cluster.wait(0.01)
        cluster.trace.caption = Text("Bob can reach only the isolated node, which does not know of the booking.")
        seat = cluster.get(bob, "seat1", strong=not broken)
        verdict = cluster.check_history("bob")

        bob_booked = cluster.put(bob, "seat2", "bob")
        results = {True: Text("succeeded"), False: Text("was not acknowledged")}
        return cluster.trace.outcome(
            Text(
                "On the majority side, Ann's write {ann}. On the minority side, Bob's read {read} and his write"
                " {bob}. The history is {verdict}. {waiting_list}",
                ann=results[ann_booked],
                read=Text("failed") if seat is None else Text("returned {value!r}", value=seat),
                bob=results[bob_booked],
                verdict=verdict,
                waiting_list=waiting_list,
            )
        )


def _join_waiting_list() -> Text:
    """Write to an eventually consistent object on both sides of the partition, heal it, and describe the results."""
    with scripted_cluster(services=[objects_service(WaitingList)]) as cluster:
        testbed = cluster.testbed

        def call(node: int, method: str, **arguments: str) -> str:
            request = Call(method, json.dumps(arguments).encode())
            response = call_eventual(router_of(testbed, node), ObjectName("waiting_list", "flight"), request)
            return f"[{', '.join(json.loads(testbed.run(testbed.cluster.machine(node), response).value))}]"

        cluster.isolate(ISOLATED_NODE)
        ann_sees, bob_sees = call(0, "join", name="Ann"), call(ISOLATED_NODE, "join", name="Bob")
        cluster.reconnect(ISOLATED_NODE)
        testbed.wait_for(lambda: call(0, "read") == call(ISOLATED_NODE, "read"))
        return Text(
            "An eventually consistent waiting list accepted both of them: Ann's node listed {ann}, and "
            "Bob's listed {bob}. After healing, both list {merged}.",
            ann=ann_sees,
            bob=bob_sees,
            merged=call(0, "read"),
        )
