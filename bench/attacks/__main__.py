"""One attack in a process of its own: `python -m attacks NAME HOST:PORT`, until its stdin ends."""

from __future__ import annotations

import sys

from attacks.catalog import ATTACKS
from attacks.target import Target

if __name__ == "__main__":
    attack = next(attack for attack in ATTACKS if attack.name == sys.argv[1])
    attack.run(Target(sys.argv[2]))
