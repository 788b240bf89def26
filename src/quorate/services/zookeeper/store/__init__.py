"""The deterministic state machine of the ZooKeeper service."""
