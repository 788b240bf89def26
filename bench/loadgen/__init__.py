"""Load generators that the benchmarks run."""
