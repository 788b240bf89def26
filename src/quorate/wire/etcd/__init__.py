"""Messages, encodings and errors of the etcd v3 API."""
