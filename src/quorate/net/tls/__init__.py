"""TLS contexts, credentials and the server-side TLS layer."""
