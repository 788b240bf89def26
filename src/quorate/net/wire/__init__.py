"""Protocol definitions that clients and servers share: the etcd v3 API, ZooKeeper's protocol and the admin API."""
