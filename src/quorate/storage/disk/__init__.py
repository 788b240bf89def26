"""The file system interface and its implementations."""
