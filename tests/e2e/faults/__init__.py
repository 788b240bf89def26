"""End-to-end tests with crashes, disk failures and malformed input."""
