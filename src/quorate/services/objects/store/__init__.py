"""The deterministic state machine of the objects service."""
