"""The simulated cluster, and the interfaces that workloads and faults use.

Read `cluster.py` first. `workload.py` defines what a service must provide to be simulated, and `world.py` defines the
object through which faults act on the cluster.
"""
