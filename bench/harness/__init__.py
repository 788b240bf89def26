"""Code that the benchmarks share: clusters, helper processes and reports."""
