"""Drivers that exercise every service through its wire protocol, for `tests/e2e/conformance/`."""
