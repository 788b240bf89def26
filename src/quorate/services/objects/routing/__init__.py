"""Sends each request from the node that received it to the shard that owns its slot.

Start with `locator`, which knows where slots and leaders are. `leader_forwarder` uses it for clients' writes, `reads`
and `listing` for their reads, and `shard_client` for the requests that shards make of each other.
"""
