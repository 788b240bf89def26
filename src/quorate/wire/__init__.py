"""Protocol definitions shared by clients and servers."""
