"""Simulator workload for eventually consistent objects, which share the cluster with a little strong traffic.

Start with `fixtures`, which explains how every write can be recognized in an object's state.

- `client` sends the requests, through the production client and HTTP listener.
- `history` records them, and checks what each request saw and what is left at the end.
- `observer` checks invariants inside the servers, and that the replicas converge.
- `workload` connects all this to the simulator.
"""
