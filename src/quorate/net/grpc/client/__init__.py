"""A gRPC client for asyncio. Start with `channel`, which provides the API on top of `connection`."""
