"""Configuration and response headers, used throughout the etcd service."""
