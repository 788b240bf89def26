"""Recognizes the UUIDs that identify Consul's nodes, tokens, policies and roles."""

from __future__ import annotations

import re
from typing import Final

UUID: Final = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
