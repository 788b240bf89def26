"""Tests of the public interface, which docs/reference/stability.md defines."""
