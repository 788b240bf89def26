"""Checks that every service in the registry has the same protections.

A test that takes the `driver` or `start_driver` fixture runs once for each service. It fails for a service that has no
driver in `tests/support/conformance/drivers.py`.
"""
