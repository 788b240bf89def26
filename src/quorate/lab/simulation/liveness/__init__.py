"""The simulator's liveness phase, which checks that a healthy core serves clients while faults last.

Read `phase` first. `outages` chooses the core and the faults, and `harness.probe` is the interface of the clients.
"""
