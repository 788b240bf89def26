"""Four-letter commands, and the console's view of ZooKeeper data."""
