"""Algorithms for teaching and analysis. Nodes and clients do not use them."""
