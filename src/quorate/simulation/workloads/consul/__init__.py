"""The Consul workload, whose clients send HTTP requests to the production frontend over simulated sockets.

`values`, `locks`, `watches` and `heartbeats` hold the clients' activities. They record registers for the
linearizability checker, and sessions and indexes in the `ConsulHistory` of `checker`. `workload` runs the clients and
inspects the healed cluster. `agents` holds the activities for the client agents, which `agent_checker` runs and checks.
"""
