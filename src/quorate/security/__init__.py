"""Certificates and the identities of clients and peers."""
