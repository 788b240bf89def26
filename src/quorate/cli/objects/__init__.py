"""Commands that operate on replicated objects through the admin API."""
