"""Checks client histories against ZooKeeper's guarantees for writes, sessions, watches, ephemeral nodes and locks.

The checks rely on zxids. The log gives every write its own zxid, even one that is rejected, and every reply header
reports the zxid that the responding server had applied. A reply therefore describes the state at one known zxid and can
be verified without a search.

Clients do not learn everything: a write may have an unknown outcome, and an abandoned session expires at an unknown
zxid. The checks bound such events from both sides and report nothing that one of them could explain.

ACLs, persistent watches, TTL nodes and quotas are checked in one *modeled subtree*. For it, the history also has the
order of the committed commands, so a sequential `model` predicts every reply and event exactly.

All times are the simulator's true time, so client clocks do not matter. The checks are functions of a finished
`History` and take O(n log n) time in total. Read `check` first: `find_violations` runs them all.
"""
