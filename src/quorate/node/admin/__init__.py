"""The admin HTTP API, health checks and the web console.

Start with `server`, which authorizes and routes requests. `operations` implements membership changes, leadership
transfers and backups, and `console` serves the web UI.
"""
