"""The protocol between a node and its worker processes. Start with `messages`."""
