"""The deterministic state machine of the etcd service."""
