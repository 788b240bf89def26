"""The part of the ZooKeeper workload that tests ACLs, persistent watches, TTL nodes, quotas and read-only mode.

It runs in the *modeled subtree*, where the checker's sequential model predicts every reply and event exactly.

Start with `activities`. `requests` sends the operations, and `users` lists the credentials. `command_log` and
`observed_reaper` record what the checker needs from the servers.
"""
