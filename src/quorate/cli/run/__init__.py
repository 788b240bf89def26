"""Commands that run nodes: `node` for a single node, and `up` and `serve` for a whole local cluster.

Start with `local_cluster`, which starts a local cluster and reports on it. `supervisor` manages its processes.
"""
