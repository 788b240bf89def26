"""The simulated cluster, and the interfaces that workloads and faults use.

Read `cluster.py` first. `api.py` defines what a service must provide to be simulated, and `nemesis_target.py` defines
what faults act on.
"""
