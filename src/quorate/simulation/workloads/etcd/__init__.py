"""Simulator workload for the etcd service: clients send a random mix of requests and record the responses.

Start with `workload`, which runs the clients and lists their activities. `client` holds the state of one client, and
`recorder` wraps the etcd client to record every call. `observed_store` checks invariants inside the servers. The other
modules define the activities. The history format and its checks are in `quorate.checking.etcd`.
"""
