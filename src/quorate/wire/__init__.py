"""Protocol definitions that clients and servers share. The `etcd` package defines the etcd v3 API."""
