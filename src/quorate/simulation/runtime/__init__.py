"""The simulated event loop, machines, network and disks."""
