"""Request validation, and the queues for reads and writes."""
