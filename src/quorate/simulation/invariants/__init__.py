"""Safety invariants that are checked during a simulated run."""
