"""Code shared by the services.

Ids that live as long as somebody is heard on their behalf: sessions of ZooKeeper, leases of etcd."""
