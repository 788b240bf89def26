"""The HTTP client for replicated objects.

Start with `client`, which defines `AsyncObjects` and `Objects`. `sender` retries their requests on the nodes that
`node_pool` chooses, and `errors` converts error responses to exceptions. `watch` follows objects, and `export` lists
them as JSON Lines.
"""
