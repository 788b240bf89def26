"""Node configuration: its schema, parsing and validation."""
