"""Shows an object to an operator, and computes the state that an edit or an import gives it.

Start with `records`. `client_view` applies the JSON that clients see, and `stored_view` the stored fields.
"""
