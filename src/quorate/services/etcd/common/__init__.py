"""Definitions used throughout the etcd service: its options (`config`) and the response header encoder."""
