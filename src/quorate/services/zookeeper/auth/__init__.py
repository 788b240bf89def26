"""Authentication of ZooKeeper connections by address, digest, TLS certificate and SASL.

Start with `authenticator`, which turns credentials into the identities that ACLs refer to.
"""
