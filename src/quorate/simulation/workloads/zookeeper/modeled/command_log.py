"""Records the committed commands that concern the modeled subtree, when the first replica applies them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from quorate.checking.zookeeper.records import History, LoggedCommand
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.protocol import EventType
from quorate.services.zookeeper.store.commands import COMMAND_HEADER, SESSION_ENDED
from quorate.services.zookeeper.store.tree import Result
from quorate.simulation.workloads.activities import Recorder

MODELED_ROOT: Final = "/modeled"
"""The prefix of all modeled paths."""
_ROOT_BYTES: Final = MODELED_ROOT.encode()
_FENCED_CODES: Final = (ErrorCode.SESSION_EXPIRED, ErrorCode.SESSION_MOVED)


class CommandLog:
    """Appends applied ZooKeeper commands to `History.log`."""

    def __init__(self, recorder: Recorder[History]) -> None:
        self._recorder = recorder
        self._zxid = 0

    def on_applied(self, last_zxid: int, commands: Sequence[bytes], results: Sequence[Result], time_ms: int) -> None:
        if last_zxid <= self._zxid:
            return
        log, now_s = self._recorder.history.log, self._recorder.now_s()
        for zxid, (command, result) in enumerate(zip(commands, results, strict=True), last_zxid - len(commands) + 1):
            code, events = result[0], result[3]
            if zxid <= self._zxid or code in _FENCED_CODES:
                continue
            session_id = COMMAND_HEADER.unpack_from(command)[0]
            if events and events[-1][0] == SESSION_ENDED:
                log.append(LoggedCommand(zxid, now_s, session_id=session_id, ends_session=True))
            elif not session_id:
                if events and events[0][0] == EventType.DELETED and events[0][1].startswith(_ROOT_BYTES):
                    log.append(LoggedCommand(zxid, now_s, time_ms, expired_path=events[0][1].decode()))
                    self._recorder.coverage["TTL nodes expired"] += 1
            elif _ROOT_BYTES in command and b"/zookeeper/quota" not in command:
                log.append(LoggedCommand(zxid, now_s, time_ms, session_id, command))
        self._zxid = last_zxid
