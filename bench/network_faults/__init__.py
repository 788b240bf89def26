"""The part of `failover.py` that runs five nodes on separate hosts, and silently drops packets between them."""
