"""Unit tests for the packages in `src/quorate`, in the same directory structure."""
