"""The HTTP endpoints of the Consul service: one module per family, each with a table of routes."""
