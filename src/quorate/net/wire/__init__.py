"""Protocol definitions that clients and servers share: `etcd` for the etcd v3 API, and `zookeeper` for ZooKeeper."""
