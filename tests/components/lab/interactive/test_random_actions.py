"""Applies random actions to every protocol of the laboratory, and checks the scenario of every safety rule."""

from __future__ import annotations

from collections.abc import Collection
from random import Random

import pytest

from quorate.lab.demos.api import load_demo
from quorate.lab.interactive.actions import READ_LEVELS, STEP, SYNTAX, Action
from quorate.lab.interactive.link import Link, Settings
from quorate.lab.interactive.run import Rule
from quorate.lab.interactive.session import Session
from quorate.lab.interactive.systems import PROTOCOLS
from quorate.lab.laboratory import Laboratory
from tests.support.marks import soak

RULES = [(name, rule) for name, protocol in PROTOCOLS.items() for rule in protocol.rules]


def random_session(settings: Settings, excluded: Collection[str] = ()) -> Session:
    random, session = Random(settings.seed), Session(settings)
    names = [
        name
        for name in [*SYNTAX, "write", "write", "read", "read", "restart", "timeout", "heal"]
        if name not in excluded
    ]
    fault_rate, run = random.choice([0.1, 0.2, 0.5]), session.runs[0]
    for _ in range(200):
        action = Action(random.choice(names)) if session.is_idle or random.random() < fault_rate else STEP
        numbers: list[int] = []
        if action.names_message:
            numbers = [random.choice([*run.in_flight, 0])]
        elif action.name == "restart":
            numbers = [random.choice(sorted(run.crashed) or run.nodes)]
        elif action.name == "partition":
            numbers = random.sample(run.nodes, random.randint(1, 3))
        elif action.name in ("crash", "timeout", "read") or (action.name == "write" and random.random() < 0.5):
            numbers = [random.choice(run.nodes)]
        session.apply(Action(action.name, tuple(numbers), random.choice(READ_LEVELS) if action.name == "read" else ""))
        if random.random() < 0.03:
            session.digest()  # This draws the state in both languages.
    return session


def link_of(session: Session) -> str:
    return str(Link(session.settings, tuple(session.actions), len(session.actions)))


@pytest.mark.integration
@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize("seeds", [20, *soak(150)])
def test_no_violation_within_the_fault_model(protocol: str, seeds: int) -> None:
    """In `make soak`, the seven protocols together get more than a thousand sequences."""
    runs_with_commits = 0
    for seed in range(seeds):
        session = random_session(Settings(protocol, 3 + seed % 5, seed), PROTOCOLS[protocol].unsafe_actions)
        frame = session.runs[0].frame()
        assert frame.violation is None, f"quorate lab '{link_of(session)}'"
        assert frame.statistics is not None
        runs_with_commits += frame.statistics.commits > 0
    assert runs_with_commits > seeds // 5


@pytest.mark.integration
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_link_reproduces_any_run_also_after_a_rewind(protocol: str) -> None:
    off = tuple(sorted(rule.name for rule in PROTOCOLS[protocol].rules))
    for seed, other in enumerate(["", *PROTOCOLS]):
        session, laboratory = random_session(Settings(protocol, 3 + seed % 5, seed, off, other)), Laboratory()
        assert laboratory.view(link_of(session)).digest == session.digest()
        view = laboratory.view(f"{link_of(session)}&at={len(session.actions) - 3}")
        for _ in range(3):
            assert view.digest != session.digest()
            view = laboratory.view(view.link, "step")
        assert (view.link, view.digest) == (link_of(session), session.digest())


@pytest.mark.parametrize(("protocol", "rule"), RULES, ids=[f"{name}-{rule.name}" for name, rule in RULES])
def test_scenario_shows_the_violation_that_a_rule_prevents(protocol: str, rule: Rule) -> None:
    link = load_demo(rule.scenario).run(True).link
    assert link is not None
    assert (link.settings.protocol, link.settings.off) == (protocol, (rule.name,))
    broken, intact = Session(link.settings), Session(Settings(protocol, link.settings.nodes, link.settings.seed))
    for action in link.actions:
        broken.apply(action)
        intact.apply(action)
    assert not intact.has_violation
    assert broken.runs[0].violation is not None
    assert broken.runs[0].violation.check in PROTOCOLS[protocol].explanations
