"""The simulated cluster, and the interfaces that workloads and faults use."""
