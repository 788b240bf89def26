"""End-to-end tests of membership changes, rolling restarts and rolling upgrades."""
