"""A reader of the laboratory, who sends the page's requests and sees only the frames that it draws."""

from __future__ import annotations

from collections.abc import Callable

from quorate.lab.laboratory import Laboratory
from quorate.player.frames import Frame, MessageView, NodeView, ReadView

MAX_STEPS = 2_000


class Reader:
    """Opens a link, and fails the test at any violation. In a comparison, it looks at the first protocol."""

    def __init__(self, link: str) -> None:
        self._laboratory = Laboratory()
        self.view = self._laboratory.view(link)

    def do(self, *actions: str) -> None:
        for action in actions:
            self.view = self._laboratory.view(self.view.link, action)
            assert not any(frame.violation for frame in self.view.frames), self.view.link

    def play_until(self, condition: Callable[[], object], stride: int = 1) -> None:
        """Check the condition every `stride` steps."""
        for _ in range(MAX_STEPS // stride):
            if condition():
                return
            self.do("step" if stride == 1 else f"step:{stride}")
        raise AssertionError(f"the outcome never appears: quorate lab '{self.view.link}'")

    def play_for(self, duration_ms: int) -> None:
        end_ms = self.frame.time_ms + duration_ms
        self.play_until(lambda: self.frame.time_ms >= end_ms or not self.view.can_step, stride=10)

    def wait_for_leader(self) -> int:
        """Play until all nodes have committed the first leader's no-op, and return that leader."""
        self.play_until(lambda: self.committed("no-op") == self.nodes, stride=5)
        [leader] = self.leaders
        return leader

    def read(self, node: int, level: str) -> tuple[str, str | None]:
        """Start a read, and return its state and value in the same step."""
        self.do(f"read:{node}:{level}")
        return self.frame.reads[-1].state, self.frame.reads[-1].value

    def finish_read(self) -> ReadView:
        """Play until the newest read has finished."""
        self.play_until(lambda: self.frame.reads[-1].state != "waiting")
        return self.frame.reads[-1]

    @property
    def frame(self) -> Frame:
        return self.view.frames[0]

    @property
    def nodes(self) -> set[int]:
        return {node.id for node in self.frame.nodes}

    @property
    def leaders(self) -> set[int]:
        return {node.id for node in self.frame.nodes if node.state.emphasis == "leader"}

    def node(self, node: int) -> NodeView:
        return self.frame.nodes[node - 1]

    def messages(self, text: str) -> list[MessageView]:
        return [message for message in self.frame.messages if text in str(message.label)]

    def on_disk(self, value: str) -> set[int]:
        return self._nodes_with(value, "durable") | self.committed(value)

    def committed(self, value: str) -> set[int]:
        return self._nodes_with(value, "committed")

    def _nodes_with(self, value: str, state: str) -> set[int]:
        entries = ((node.id, entry) for node in self.frame.nodes for entry in node.state.log)
        return {node for node, entry in entries if (entry.label, entry.state) == (value, state)}
