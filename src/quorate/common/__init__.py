"""The lowest layer: independent parts that every other package may import.

- `runtime` has format versions, scheduling, memory limits and logging.
- `security` has certificates and the identities of clients.
- `cron` computes the times of cron schedules.
- `user_files` resolves users' paths and reads their files, and `text` splits their lists and escapes their text.
- `compilation` builds and loads the optional mypyc extensions.
- `docs_links` links messages to the documentation.
- `platforms` tells whether the system has POSIX features. The other parts may import it.
"""
