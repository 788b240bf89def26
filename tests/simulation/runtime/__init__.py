"""Tests of the simulated event loop, network and disks."""
