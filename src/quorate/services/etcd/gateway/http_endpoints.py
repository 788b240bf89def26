"""What etcd shows beside its API on the same port, for probes and dashboards.

Source: etcd 3.5.33, `etcdhttp/health.go` and `etcdhttp/version.go`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Final
from urllib.parse import parse_qs

import msgspec

from quorate.net.grpc.api import Call
from quorate.net.grpc.status import GrpcError
from quorate.net.http1.messages import Answer, Reply, Request, text_answer
from quorate.services.api import Group
from quorate.services.etcd.gateway.call import HttpCall
from quorate.services.etcd.gateway.gateway import JSON, Page, refuse
from quorate.services.etcd.rpc.maintenance import STORAGE_VERSION
from quorate.wire.etcd.etcd_pb2 import CORRUPT, AlarmMember, AlarmType

Check = Callable[[Request], Awaitable[str]]
"""Why not; empty where all is well."""
_OK: Final = ""


class Pages:
    """Of one door."""

    def __init__(
        self,
        group: Group,
        version: str,
        alarms: Callable[[], list[AlarmMember]],
        read: Callable[[Call], None],
        metrics: Callable[[], bytes],
    ) -> None:
        """`read`: answer a call with anything, once a linearizable read is possible."""
        self._group = group
        self._version = version
        self._alarms = alarms
        self._read = read
        self._metrics = metrics
        self._livez: Mapping[str, Check] = {"serializable_read": self._can_read_here}
        self._readyz: Mapping[str, Check] = {
            "data_corruption": self._is_sound,
            "serializable_read": self._can_read_here,
            "linearizable_read": self._can_read,
            "non_learner": self._is_no_learner,
        }

    def by_path(self) -> Mapping[str, Page]:
        pages: dict[str, Page] = {"/version": self._say_version, "/health": self._health, "/metrics": self._measure}
        for path, checks in (("/livez", self._livez), ("/readyz", self._readyz)):
            pages[path] = _probe(checks)
            pages |= {f"{path}/{name}": _probe({name: check}) for name, check in checks.items()}
        return pages

    def _say_version(self, request: Request) -> Answer:
        cluster = f"{self._version.rpartition('.')[0]}.0"
        versions = {"etcdserver": self._version, "etcdcluster": cluster, "storage": STORAGE_VERSION}
        return Answer(HTTPStatus.OK, JSON, msgspec.json.encode(versions))

    def _measure(self, request: Request) -> Answer:
        return Answer(HTTPStatus.OK, "text/plain; version=0.0.4; charset=utf-8", self._metrics())

    # --- /health -------------------------------------------------------------------------------

    async def _health(self, request: Request) -> Reply:
        """As `etcdctl endpoint health` and older probes ask."""
        query = parse_qs(request.query)
        why = await self._sickness(request, query.get("exclude", []), query.get("serializable", [""])[0] == "true")
        body = msgspec.json.encode({"health": "false" if why else "true", "reason": why}).decode()
        return refuse(HTTPStatus.SERVICE_UNAVAILABLE, body) if why else text_answer(body)

    async def _sickness(self, request: Request, excluded: list[str], is_local: bool) -> str:
        for alarm in self._alarms():
            if (name := AlarmType.Name(alarm.alarm)) not in excluded:
                return f"ALARM {name}"
        if is_local:
            return _OK
        if self._group.leadership.leader is None:
            return "RAFT NO LEADER"
        why = await self._can_read(request)
        return why and f"RANGE ERROR:{why}"

    # --- checks --------------------------------------------------------------------------------

    async def _can_read(self, request: Request) -> str:
        call = HttpCall(request)
        try:
            self._read(call)
            await call.fetch()
        except GrpcError as error:
            return error.message
        finally:
            call.close()
        return _OK

    async def _can_read_here(self, request: Request) -> str:
        """This is an answer."""
        return _OK

    async def _is_sound(self, request: Request) -> str:
        is_damaged = any(alarm.alarm == CORRUPT for alarm in self._alarms())
        return "alarm activated: CORRUPT" if is_damaged else _OK

    async def _is_no_learner(self, request: Request) -> str:
        return "not supported for learner" if self._group.node_id in self._group.describe()["learners"] else _OK


def _probe(checks: Mapping[str, Check]) -> Page:
    """`?exclude=NAME` leaves a check out, `?verbose` tells of each."""

    async def answer(request: Request) -> Reply:
        query = parse_qs(request.query, keep_blank_values=True)
        lines = []
        is_well = True
        for name, check in checks.items():
            if name not in query.get("exclude", []):
                why = await check(request)
                lines.append(f"[-]{name} failed: {why}\n" if why else f"[+]{name} ok\n")
                is_well = is_well and not why
        told = "".join(lines)
        if not is_well:
            return refuse(HTTPStatus.SERVICE_UNAVAILABLE, told)
        return text_answer(f"{told if 'verbose' in query else ''}ok\n")

    return answer
