"""Records, encoding and error codes of the ZooKeeper protocol."""
