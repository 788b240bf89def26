"""Deliberate bugs in the consensus protocols and two-phase commit."""
