"""End-to-end tests on clusters of real node processes."""
