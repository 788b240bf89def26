"""Checks mutual exclusion and fencing for ZooKeeper locks that are built on ephemeral sequential nodes."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise

from quorate.checking.zookeeper.records import History, LockAcquisition, ResourceAccess, ZooKeeperViolation


def check_locks(history: History) -> Iterator[ZooKeeperViolation]:
    """Check that a lock has at most one holder at any zxid, and that fencing tokens increase.

    Each contender creates a node, its *claim*, whose czxid is the fencing token. A claim holds the lock from the
    listing in which it was first until its holder deletes it or its session ends. The next holder has a higher sequence
    number, and so a higher czxid, and its listing does not contain the previous claim. If a claim is first at zxid z,
    then either the previous claim was deleted by z, or its session received no reply at z or later. In other words, a
    live session never loses its lock.

    A former holder that has not noticed losing the lock may still access the resource, which must reject it once it has
    seen a higher token.
    """
    last_zxids: dict[int, int] = {}
    for call in history.calls:
        if call.has_reliable_zxid():
            last_zxids[call.session] = max(last_zxids.get(call.session, 0), call.zxid)
    by_lock: dict[str, list[LockAcquisition]] = {}
    claims: dict[int, str] = {}
    for acquisition in history.acquisitions:
        by_lock.setdefault(acquisition.lock, []).append(acquisition)
        claim = claims.setdefault(acquisition.token, acquisition.claim)
        if claim != acquisition.claim:
            yield ZooKeeperViolation(
                "locks", f"{claim} and {acquisition.claim} have the same token 0x{acquisition.token:x}", acquisition.at
            )
    for acquisitions in by_lock.values():
        acquisitions.sort(key=lambda acquisition: acquisition.held_zxid)
        for previous, acquisition in pairwise(acquisitions):
            yield from _check_no_overlap(previous, acquisition, last_zxids.get(previous.session, 0))
    yield from _check_accesses(
        history.accesses, {acquisition.token: acquisition.session for acquisition in history.acquisitions}
    )


def _check_no_overlap(
    previous: LockAcquisition, acquisition: LockAcquisition, served_zxid: int
) -> Iterator[ZooKeeperViolation]:
    """Check that `previous` had a lower token and had lost the lock before `acquisition` held it.

    `served_zxid` is the highest zxid at which the previous holder's session received a reply.
    """
    if previous.claim == acquisition.claim:
        return
    description = f"{acquisition.claim} holds {acquisition.lock} at zxid 0x{acquisition.held_zxid:x}"
    if acquisition.token <= previous.token:
        yield ZooKeeperViolation(
            "locks",
            f"{description} with token 0x{acquisition.token:x}, after {previous.claim} with 0x{previous.token:x}",
            acquisition.at,
        )
    release = previous.release
    if release is not None and not release.is_ok():
        return
    if release is not None:
        if release.zxid > acquisition.held_zxid:
            yield ZooKeeperViolation(
                "locks", f"{description}, but {previous.claim} was not deleted until 0x{release.zxid:x}", acquisition.at
            )
    elif served_zxid >= acquisition.held_zxid:
        yield ZooKeeperViolation(
            "locks",
            f"{description}, but {previous.claim} was not deleted and its session {previous.session} was still served "
            f"at 0x{served_zxid:x}",
            acquisition.at,
        )


def _check_accesses(accesses: list[ResourceAccess], session_by_token: dict[int, int]) -> Iterator[ZooKeeperViolation]:
    """Check that the resource accepted tokens in ascending order, and that each came from the session that holds it."""
    highest_tokens: dict[str, int] = {}
    for access in accesses:
        if access.accepted:
            if access.token < highest_tokens.get(access.lock, 0):
                message = (
                    f"{access.lock}: token 0x{access.token:x} was accepted after 0x{highest_tokens[access.lock]:x}"
                )
                yield ZooKeeperViolation("locks", message, access.at)
            highest_tokens[access.lock] = max(highest_tokens.get(access.lock, 0), access.token)
        if session_by_token.get(access.token) != access.session:
            message = f"{access.lock}: session {access.session} used token 0x{access.token:x}, which it does not hold"
            yield ZooKeeperViolation("locks", message, access.at)
