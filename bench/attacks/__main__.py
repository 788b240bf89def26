"""Runs one attack until stdin is closed: `python -m attacks NAME HOST:PORT`."""

from __future__ import annotations

import sys

from attacks.catalog import ATTACKS
from attacks.target import AttackTarget

if __name__ == "__main__":
    attack = next(attack for attack in ATTACKS if attack.name == sys.argv[1])
    attack.run(AttackTarget(sys.argv[2]))
