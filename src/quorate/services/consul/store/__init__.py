"""The deterministic state machine of the Consul service. `state` describes its rows, indexes and commands."""
