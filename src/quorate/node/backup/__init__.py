"""Scheduled backups, and backups of a sharded cluster, in which no node holds all groups.

Read `coordinator` first: it explains the consistent cut. `participant` is the side of each group's leader.
`shard_recovery` has the checks of `quorate recover`. `local_state` adds the eventually consistent objects.
`schedule` decides when to save a backup, and `destination` stores it.
"""
