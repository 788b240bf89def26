"""The node's interface to its machine and its Python process."""
