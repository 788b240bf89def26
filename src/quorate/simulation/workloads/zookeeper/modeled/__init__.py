"""The part of the ZooKeeper workload that tests ACLs, persistent watches, TTL nodes, quotas and read-only mode.

It runs in the *modeled subtree*, where the checker's sequential model predicts every reply and event exactly.

This package supports `modeled_activities`. `requests` sends operations, and `users` lists credentials.
`command_log` and `observed_reaper` record what the checker needs from the servers.
"""
