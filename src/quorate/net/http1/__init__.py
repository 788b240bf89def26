"""An HTTP/1.1 server and client for asyncio, used by the admin listener and the other JSON and HTML endpoints.

Start with `messages`, which defines requests and responses. `server` serves them with h11 within time and size limits,
and `fast_path` handles the most common requests in a quarter of h11's time. `client` sends requests.
"""
