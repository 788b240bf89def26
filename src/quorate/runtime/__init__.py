"""Low-level utilities used by all layers."""
