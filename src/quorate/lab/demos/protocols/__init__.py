"""The demos of the consensus protocols and of two-phase commit."""
