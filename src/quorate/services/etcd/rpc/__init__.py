"""The gRPC handlers and interceptors of the etcd API."""
