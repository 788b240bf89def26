"""Peer admission, peer status and membership reconciliation."""
