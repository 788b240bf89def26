"""Conflict-free replicated data types (CRDTs): values that replicas change independently, and that always converge."""
