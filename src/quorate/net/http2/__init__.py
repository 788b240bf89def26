"""A sans-I/O implementation of HTTP/2 (RFC 9113) for clients and servers.

Start with `connection`, which turns received bytes into `events` and method calls into bytes to send.
"""
