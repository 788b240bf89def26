"""Helpers shared by the commands: errors, options, credentials, cluster status and output formatting.

Start with `errors`, which defines how commands fail, and `admin_client`, which talks to a node's admin API.
"""
