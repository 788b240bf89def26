"""Authentication, authorization, TLS files and the audit log.

Start with `context`, which builds these components from the configuration. `authorizer` controls access to the admin
API.
"""
