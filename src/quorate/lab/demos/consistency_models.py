"""A follower that lags behind gives different answers to eventual, session and strong reads.

Ann changes a price at the leader. The entry for node 3 is delayed, so the write commits without that node, which then
gets a read of each level. In the broken run, nodes ignore the session token, and Ann does not see her own write.
"""

from __future__ import annotations

from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.log_script import LogScript
from quorate.lab.interactive.systems.reads import SESSION_TOKEN
from quorate.player.text import Text


def run(broken: bool) -> Outcome:
    script = LogScript("raft", 3, SESSION_TOKEN, broken)
    script.elect(1)
    script.do("write:price=10")
    script.settle()

    script.begin(Text("Ann changes the price from 10 to 20."))
    script.do("write:1:price=20")
    [late] = [each for each in script.run.in_flight.values() if each.receiver == 3]
    script.do(f"delay:{late.id}")
    script.settle(until=lambda: "price=20" in script.applied(2))
    script.caption = Text("The write is acknowledged, but node 3 lags behind. Bob makes an eventual read there.")
    script.do("read:3:eventual")
    script.caption = Text("Ann makes a session read at node 3. Her token is the index of her write.")
    script.do("read:3:session")
    script.settle()
    script.caption = Text("Node 3 has caught up, so the next session read needs no message.")
    script.do("read:3:session")
    script.caption = Text("Bob makes a strong read. Node 3 cannot know that it is up to date, so it asks anyway.")
    script.do("read:3:strong")
    script.settle()

    if script.run.violation:
        lesson = Text("Node 3 ignored the session token, so Ann did not see her own write.")
    else:
        lesson = Text(
            "An eventual read never waits, a session read waits if the node lags, and a strong read always does."
        )
    eventual, session, *_ = script.system.view_reads()
    conclusion = Text(
        "Bob's eventual read returned {eventual}, and Ann's session read returned {session}.\n{lesson}",
        eventual=eventual.value,
        session=session.value,
        lesson=lesson,
    )
    return script.outcome(conclusion)
