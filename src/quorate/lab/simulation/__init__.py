"""Deterministic simulator that runs real nodes and clients on a simulated network, disk and clock.

A run is determined by its seed, so every failure can be replayed exactly. The sub-packages are:

- `runtime`: the scheduler, event loops, machines, network and disks.
- `harness`: the simulated cluster, and the interfaces that faults and workloads use.
- `faults`: the faults that can be injected, and scripted fault scenarios.
- `workloads`: simulated clients and their checks, for each service.
- `invariants`: checkers that observe the replicas during a run.
- `liveness`: the phase in which a healthy core must serve clients while faults last.
- `runner`: single runs, campaigns over many seeds, shrinking and reports.
- `tracing`: event traces and sequence diagrams.
- `user`: simulation of a user's own state machine.

Read `runtime/scheduler.py` first, then `runner/run.py`. The user guide is docs/guides/simulate.md.
"""
