"""The deterministic state machine of the objects service. Start with `store`, and see `commands` for its input."""
