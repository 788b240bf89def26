"""Authentication, authorization, TLS files and the audit log."""
