"""Node configuration: its schema, parsing and validation.

Start with `config`, which defines `NodeConfig` and reads it from TOML. `variables` adds environment variables.
"""
