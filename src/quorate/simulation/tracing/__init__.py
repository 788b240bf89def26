"""Traces of simulated runs, and space-time diagrams."""
