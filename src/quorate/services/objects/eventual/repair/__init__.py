"""The background work that repairs the replicas of eventually consistent objects, and moves their data.

Start with `anti_entropy`, which notices lost deltas. It runs a `pull`, which finds and fetches the differing objects.
After the replicas of a slot have changed, `catch_up` copies the writes of the earlier replicas, and `handoff` keeps a
former replica's data until the new ones have pulled it. `sweeper` frees the metadata that deletions leave.
"""
