"""The admin HTTP API, health checks and the web console."""
