"""TLS contexts, reloadable credentials and the server-side TLS layer. Start with `server`."""
