"""Runs the tasks that objects and transactions have scheduled, within a shard and between shards."""
