"""A node's next large command waits for nodes that are slower with the last one."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, cast

from quorate.node.replication.apply_lag import MAX_FOLLOWING_MS, Following
from quorate.node.replication.messages import Batch
from quorate.services.api import LARGE_COMMAND_BYTES

NODE, PEER, SLOW = 1, 2, 3
LARGE = bytes(LARGE_COMMAND_BYTES)


@dataclass
class Host:
    """Of `GroupHost` what is needed; a replica with three voters, too."""

    voters: tuple[int, ...] = (NODE, PEER, SLOW)
    now: int = 1_000
    applied: dict[int, int] = field(default_factory=dict)
    told: list[int] = field(default_factory=list)

    def configuration(self) -> Host:
        return self

    def now_ms(self) -> int:
        return self.now

    def tell_applied(self, to: int) -> None:
        self.told.append(to)

    def have_applied(self, group_id: int, position: int, nodes: tuple[int, ...]) -> bool:
        return group_id == 7 and all(self.applied[node] >= position for node in nodes if node in self.applied)


def following(host: Host) -> Following:
    return Following(7, NODE, cast(Any, host), cast(Any, host))


def test_it_waits_until_all_have_applied_it_or_take_too_long() -> None:
    host = Host(applied={PEER: 4, SLOW: 4})
    mine = following(host)
    assert mine.is_over() and not mine.has_ended()
    assert mine.begin(5, [Batch(NODE, 1, 1, [b"small", LARGE])]) == []
    host.applied[PEER] = 5
    assert not mine.has_ended()
    host.applied[SLOW] = 6
    assert mine.has_ended() and mine.is_over() and not mine.has_ended()
    mine.begin(7, [Batch(NODE, 1, 2, [LARGE])])
    host.now += MAX_FOLLOWING_MS - 1
    assert not mine.is_over()
    host.now += 1
    assert mine.is_over()


def test_who_sent_a_large_command_is_told_that_it_is_applied() -> None:
    host = Host()
    batches = [Batch(PEER, 1, 1, [LARGE]), Batch(SLOW, 1, 1, [b"small"] * 10_000), Batch(SLOW, 1, 2, [])]
    mine = following(host)
    mine.tell(mine.begin(5, batches))
    assert host.told == [PEER] and mine.is_over()
