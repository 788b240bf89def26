"""Tests of each package of `src/quorate`, in the same directory structure: alone, simulated or with real processes."""
