"""Client workloads for each simulated service."""
