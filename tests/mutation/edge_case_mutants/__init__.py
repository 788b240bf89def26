"""Mutants that need a situation which random runs rarely produce. Each names an exhaustive test as its check."""
