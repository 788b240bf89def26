"""An object class that a test and the programs that it starts can both import."""

import quorate


class Visits(quorate.Object):
    """Counts its calls."""

    count: int = 0

    def add(self) -> int:
        self.count += 1
        return self.count
