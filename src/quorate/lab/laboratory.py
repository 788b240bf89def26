"""Turns a link into the frames that the laboratory's page draws.

Every request carries the whole link, so `Laboratory` keeps only a cache. A link is that of `interactive.link`, or names
a story or a demo, as in `scenario=raft&broken=1&at=12`. It can only select from fixed lists, and never contains code.

`server` runs this module for `quorate lab`. The documentation site runs it in the browser, where msgspec is the only
library that it can import.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from concurrent.futures import CancelledError
from dataclasses import replace
from typing import Final

import msgspec

from quorate.lab.demos.api import DEMO_NAMES, Outcome, load_demo
from quorate.lab.interactive.actions import STEP, InvalidLink, parse_actions
from quorate.lab.interactive.link import (
    Link,
    Settings,
    check_choice,
    parse_link,
    read_number,
    split_fields,
)
from quorate.lab.interactive.session import Session
from quorate.lab.stories import resolve_story
from quorate.player.frames import Frame, TranscriptLine, digest_of
from quorate.player.text import Text, to_json

CACHED_SESSIONS: Final = 4


class ViewRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Asks for the view of a link, optionally after more actions."""

    link: str
    action: str = ""
    """`step` replays the next action after a rewind. Anything else replaces the actions that were rewound."""
    transcript_from: int = 0
    """The page already has the transcript before this position."""


class View(msgspec.Struct, frozen=True):
    """Everything that the page shows for one link."""

    link: str
    frames: Sequence[Frame]
    """One frame, or two in a comparison."""
    at: int
    length: int
    """The highest value of `at`."""
    can_step: bool
    digest: str
    settings: Settings | None = None
    """None for a scenario that is only a recording, and so accepts no action but `step`."""
    timers_held: bool = False
    scenario: str = ""
    broken: bool = False
    conclusion: Text | str = ""
    """Set at the end of a scenario."""
    transcript: Sequence[TranscriptLine] = ()


class Laboratory:
    """Computes views. A step continues a cached session, and a rewind replays the actions from the start."""

    def __init__(self) -> None:
        self._sessions: deque[Session] = deque(maxlen=CACHED_SESSIONS)
        self._outcomes: dict[tuple[str, bool], Outcome] = {}
        self._is_closed = False

    def close(self) -> None:
        """Make a replay in another thread raise `CancelledError`, because the longest ones take seconds."""
        self._is_closed = True

    def respond(self, request: ViewRequest) -> bytes:
        """Return the JSON of the requested view. Raises `InvalidLink`."""
        view = self.view(request.link, request.action)
        new_lines = [line for line in view.transcript if line.at >= request.transcript_from]
        return to_json(msgspec.structs.replace(view, transcript=new_lines))

    def view(self, link: str, action: str = "") -> View:
        """Return the view for the fields of a `ViewRequest`. Raises `InvalidLink`."""
        fields = resolve_story(split_fields(link))
        return self._view_scenario(fields, action) if "scenario" in fields else self._view(parse_link(fields), action)

    def _view(self, link: Link, action: str) -> View:
        added = parse_actions(action, link.settings.nodes)
        if added == (STEP,) and link.at < len(link.actions):
            link = replace(link, at=link.at + 1)
        elif added:
            link = Link(link.settings, link.actions[: link.at] + added, link.at + len(added))
            parse_link(split_fields(str(link)))  # Never hand out a link that would be refused.
        session = self._session_at(link)
        link = replace(link, at=len(session.actions))  # It is lower if a violation came first.
        length = link.at if session.has_violation else len(link.actions)
        can_step = not session.has_violation and (link.at < length or not session.is_idle)
        frames, timers_held = [run.frame() for run in session.runs], session.runs[0].timers_held
        return View(
            str(link),
            frames,
            link.at,
            length,
            can_step,
            session.digest(),
            link.settings,
            timers_held,
            transcript=[*session.transcript],
        )

    def _session_at(self, link: Link) -> Session:
        actions = [*link.actions[: link.at]]
        candidates = [
            session
            for session in self._sessions
            if session.settings == link.settings and session.actions == actions[: len(session.actions)]
        ]
        if candidates:
            self._sessions.remove(session := max(candidates, key=lambda session: len(session.actions)))
        else:
            session = Session(link.settings)
        for action in actions[len(session.actions) :]:
            if self._is_closed:
                raise CancelledError
            session.apply(action)
        self._sessions.append(session)
        return session

    def _view_scenario(self, fields: Mapping[str, str], action: str) -> View:
        for field in fields:
            check_choice(Text("field"), field, ("scenario", "broken", "at"))
        name, broken = fields["scenario"], bool(read_number(fields, "broken", 0, 0, 1))
        check_choice(Text("scenario"), name, DEMO_NAMES)
        if (outcome := self._outcomes.get((name, broken))) is None:
            outcome = self._outcomes[name, broken] = load_demo(name).run(broken)
        length = len(outcome.frames) - 1
        at = min(read_number(fields, "at", 0, 0, length) + (action == "step"), length)
        link = outcome.link_at(at)
        if action not in ("", "step"):
            if link is None:
                raise InvalidLink(
                    Text("the scenario {name} is a recording: pick a protocol to control a run", name=name)
                )
            # A script holds the timers. Without them, the reader's crash of a leader would cause no election.
            if self._session_at(link).runs[0].timers_held and action not in ("hold-timers", "release-timers"):
                action = f"release-timers,{action}"
            return self._view(link, action)
        session = None if link is None else self._session_at(link)
        return View(
            f"scenario={name}{'&broken=1' if broken else ''}&at={at}",
            [outcome.frames[at]],
            at,
            length,
            can_step=at < length,
            digest=digest_of(outcome.frames[: at + 1]) if session is None else session.digest(),
            settings=None if session is None else session.settings,
            timers_held=session is not None and session.runs[0].timers_held,
            scenario=name,
            broken=broken,
            conclusion=outcome.conclusion if at == length else "",
            transcript=[
                TranscriptLine(index, frame.time_ms, frame.sentence, frame.caption)
                for index, frame in enumerate(outcome.frames[: at + 1])
            ],
        )
