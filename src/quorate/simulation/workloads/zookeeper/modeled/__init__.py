"""Support for the ZooKeeper workload's modeled subtree, in which the checker predicts every reply and event exactly.

`requests` sends the operations, and `users` lists the credentials. `command_log` and `observed_reaper` record what the
checker needs from the servers. The activities are in `modeled_subtree`, next to this package.
"""
