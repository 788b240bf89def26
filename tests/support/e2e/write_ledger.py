"""Records the results that clients received for their writes, and checks the final state against them.

A write is either *acknowledged*, or its outcome is *unknown* because the connection was lost. An acknowledged write
must never be lost. An unknown write may or may not have been applied, but it must keep its order: it cannot take effect
before an earlier write of its session or after a later one.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class FinalState:
    """The state of a znode at the end of a test."""

    number: int
    version: int
    mzxid: int


@dataclass(slots=True)
class Attempt:
    """One setData call whose value contains `number`. `version` and `mzxid` stay None if it is not acknowledged."""

    number: int
    version: int | None = None
    mzxid: int | None = None


@dataclass(slots=True)
class SetHistory:
    """All setData calls on one znode, in the order in which its only writer issued them.

    The znode is created with number 0, so its version is 0 before the first call.
    """

    path: str
    attempts: list[Attempt] = field(default_factory=list)

    def begin(self) -> Attempt:
        attempt = Attempt(len(self.attempts) + 1)
        self.attempts.append(attempt)
        return attempt

    def acknowledged(self) -> int:
        return sum(attempt.version is not None for attempt in self.attempts)

    def unknown(self) -> int:
        return len(self.attempts) - self.acknowledged()

    def problems(self, actual: FinalState) -> Iterator[str]:
        """Yield a description of every contradiction between the acknowledged writes and the final state."""
        number = version = mzxid = 0
        unknown = 0
        for attempt in self.attempts:
            if attempt.version is None or attempt.mzxid is None:
                unknown += 1
                continue
            if not version + 1 <= attempt.version <= version + 1 + unknown:
                yield (
                    f"{self.path}: set {attempt.number} was acknowledged as version {attempt.version}, "
                    f"after version {version} and {unknown} sets of unknown outcome"
                )
            if attempt.mzxid <= mzxid:
                yield f"{self.path}: set {attempt.number} has zxid {attempt.mzxid:#x}, after zxid {mzxid:#x}"
            number, version, mzxid = attempt.number, attempt.version, attempt.mzxid
            unknown = 0
        if actual.number < number:
            yield f"{self.path}: set {number} was acknowledged and is lost; found set {actual.number}"
        elif actual.number == number:
            if number and (actual.version, actual.mzxid) != (version, mzxid):
                yield (
                    f"{self.path}: set {number} was acknowledged as version {version}, zxid {mzxid:#x}; found version "
                    f"{actual.version}, zxid {actual.mzxid:#x}"
                )
        elif actual.number > len(self.attempts):
            yield f"{self.path}: found set {actual.number}, which was never issued"
        elif not version + 1 <= actual.version <= version + unknown:
            yield (
                f"{self.path}: found version {actual.version}, after version {version} and {unknown} sets of unknown "
                "outcome"
            )


@dataclass(slots=True)
class CreateHistory:
    """Sequential znodes created under one parent. The data of each identifies the attempt that created it."""

    parent: str
    attempts: int = 0
    acknowledged: dict[str, int] = field(default_factory=dict)
    """Maps each path to the number of its attempt."""

    def unknown(self) -> int:
        return self.attempts - len(self.acknowledged)

    def problems(self, actual: dict[str, int]) -> Iterator[str]:
        """Yield every contradiction with `actual`, which maps the path of each child to the number in its data."""
        for path, number in self.acknowledged.items():
            if path not in actual:
                yield f"{path}: its creation was acknowledged, and it is lost"
            elif actual[path] != number:
                yield f"{path}: was created by attempt {number}, and holds {actual[path]}"
        numbers = sorted(actual.values())
        if len(set(numbers)) != len(numbers):
            duplicates = sorted({number for number in numbers if numbers.count(number) > 1})
            yield f"{self.parent}: attempts {duplicates} created more than one znode each"
        unexpected = [number for number in numbers if not 1 <= number <= self.attempts]
        if unexpected:
            yield f"{self.parent}: holds {unexpected}, which were never written"
