"""The HTTP API of the objects service.

Start with `listener`, which authorizes each request and serves strongly consistent objects. It passes other routes to
`eventual` and `tasks`. `common` has their shared headers and errors, `cors` answers browsers' preflight requests, and
`audit` writes the audit log.
"""
