"""The ZooKeeper workload's use of the modeled subtree, in which the checker predicts every reply and event exactly.

`activities` covers ACLs, persistent watches, TTL nodes, quotas and read-only mode. `requests` sends the operations, and
`users` lists the credentials. `command_log` and `observed_reaper` record what the checker needs from the servers.
"""
