"""The endpoints for service discovery: `catalog` and `health` list the catalog, and `agent` registers services."""
