"""The types that a node and a consensus protocol exchange."""
