"""A gRPC server for asyncio. Start with `server` for the listener, then read `connection` for the handling of calls."""
