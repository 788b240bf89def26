"""Exercise: a fenced lock.

A client acquires a lock, reads a document from a storage service, and writes two edits. It sends its fencing token with
each request, and gives up if one is refused. Its lease can expire at any time without its knowledge, and then the next
client gets the lock. No accepted edit may be lost, and the latest holder must never be refused.
Messages can be lost or late, and both services can crash. The code below is wrong. To see why, run:

    quorate exercise check fenced_lock.py
"""

EXERCISE = "fenced-lock"


class LockService:
    def __init__(self, disk: dict[str, int]) -> None:
        """Start or restart. Only the contents of `disk` survive a crash. They are saved whenever a method returns."""
        self.disk = disk
        self.token = 0

    def on_grant(self) -> int:
        """Return the fencing token for a new holder of the lock. Use no clock and no random numbers."""
        self.token += 1
        return self.token


class Storage:
    def __init__(self, disk: dict[str, int]) -> None:
        """Start or restart. The storage runs on another machine, and has its own disk."""
        self.disk = disk
        self.disk.setdefault("highest", 0)

    def on_read(self, token: int) -> bool:
        """Return whether the client may read the document."""
        # A read changes nothing, so its token does not matter.
        return True

    def on_write(self, token: int) -> bool:
        """Return whether the client may replace the document."""
        if token < self.disk["highest"]:
            return False
        self.disk["highest"] = token
        return True
