"""Client connections, sessions, watches and request handling."""
