"""Decides how a running node uses its disk: when it takes and transfers snapshots, and when writes stop.

Read `space_policy` first, and then `disk_space`, which applies it. `snapshotter` writes snapshots, and
`snapshot_transfers` sends and loads them. The files themselves are in `quorate.storage`.
"""
