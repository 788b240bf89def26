"""The reference solutions of `quorate exercise`, as corrections to each starter: (wrong text, right text)."""

from __future__ import annotations

from quorate.lab.exercises.check import starter_of

CORRECTIONS = {
    "paxos-acceptor": (
        # The latest ballot counts, whatever its value.
        ('value >= self.disk["accepted"][1]', 'ballot >= self.disk["accepted"][0]'),
        # A promise must survive a crash.
        ("self.promised = ballot", 'self.promised = self.disk["promised"] = ballot'),
        ("self.promised = (0, 0)", 'self.promised = disk.get("promised", (0, 0))'),
    ),
    "raft-rules": (
        # A later term beats a longer log.
        (
            "candidate.last_index >= voter.last_index",
            "(candidate.last_term, candidate.last_index) >= (voter.last_term, voter.last_index)",
        ),
        # An entry of an earlier term can be overwritten although a majority has it (Figure 8).
        ("copies > cluster_size // 2", "copies > cluster_size // 2 and entry_term == leader_term"),
    ),
    "two-phase-participant": (
        # After a yes vote, the participant can only wait and ask.
        ('self.disk[transaction] = "aborted"', "pass"),
        # A participant that tells another to abort must vote no if the Prepare still arrives.
        ('self.state(transaction) == "committed"', 'self.disk.setdefault(transaction, "aborted") == "committed"'),
    ),
    "fenced-lock": (
        # Once the new holder has read the document, the old one must not change it.
        ("# A read changes nothing, so its token does not matter.\n        return True", "return self.on_write(token)"),
        # Tokens must keep growing after a crash.
        ("self.token += 1", 'self.token = self.disk["token"] = self.disk.get("token", 0) + 1'),
    ),
}


def edit(source: str, *changes: tuple[str, str]) -> str:
    for old, new in changes:
        assert old in source, old
        source = source.replace(old, new)
    return source


def starter(name: str) -> str:
    return starter_of(name)[1].decode()


def reference(name: str) -> str:
    return edit(starter(name), *CORRECTIONS[name])
