"""The Consul workload, whose clients send HTTP requests to the production frontend over simulated sockets.

`values`, `locks`, `watches` and `heartbeats` hold the clients' activities. They record registers for the
linearizability checker, and sessions and indexes in the `ConsulHistory` of `checker`. `workload` runs the clients and
inspects the healed cluster.
"""
