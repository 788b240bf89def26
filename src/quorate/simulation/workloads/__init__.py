"""Client workloads that exercise each service in the simulator and check the results.

Each sub-package, such as `etcd`, `objects` or `releases`, has the clients and checks of one workload.
Clients do not inject faults and are not informed of them. Start with `registry`, which maps service names to workloads.
"""
