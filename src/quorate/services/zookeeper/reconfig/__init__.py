"""ZooKeeper's dynamic reconfiguration: the `/zookeeper/config` znode and the `reconfig` operation.

The cluster's membership is the source of truth, and the znode is a replicated copy of it. Start with `publisher`.
"""
