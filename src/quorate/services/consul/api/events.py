"""The endpoints under `/v1/event/`.

The index of the list is not an index of the store, but a hash of the last event's ID. Clients compute the same hash to
find the events that they have not seen. A query blocks while the hash *equals* the one that it has sent.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec

from quorate.common.runtime.scheduler import Priority
from quorate.common.runtime.steps import TURN_WORK, Steps
from quorate.net.http1.messages import HandlerResult, Response
from quorate.services.consul.agent.client_liveness import ClientLiveness
from quorate.services.consul.agent.liveness import Liveness
from quorate.services.consul.api.blocking import Found
from quorate.services.consul.api.request import Request, Route
from quorate.services.consul.authorizer import ResultFilter
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.filters import FilterError, compile_pattern
from quorate.services.consul.store import catalog_rows, events
from quorate.services.consul.store.events import Event
from quorate.services.consul.store.state import State

MAX_EVENT_BYTES: Final = 512
"""Consul's limit for an event's name, payload and filters together."""


async def fire(request: Request) -> Response:
    name, payload, backend = request.tail, request.http.body, request.backend
    if not name:
        raise ConsulError(400, "Missing name")
    request.authorizer.require("event", name, "write")
    node, service, tag = (request.query.get(kind, "") for kind in ("node", "service", "tag"))
    if tag and not service:
        raise ConsulError(500, "Cannot provide tag filter without service filter")
    if len(payload) + len((name + node + service + tag).encode()) > MAX_EVENT_BYTES:
        raise ConsulError(500, f"user event exceeds configured limit of {MAX_EVENT_BYTES} bytes before encoding")
    event = Event(backend.new_uuid(), name, payload, node, service, tag)
    if node or service:
        await request.sync()
        known = backend.component(Liveness).agents() + backend.component(ClientLiveness).agents()
        steps = _find_agents(backend.store, [agent.node.name for agent in known], event)
        try:
            agents = await backend.config.scheduler.run(steps, Priority.BULK, request.client)
        except FilterError as error:
            raise ConsulError(500, f"Failed to evaluate the filter: {error}") from None
        event = msgspec.structs.replace(event, agents=agents)
    await request.submit(events.FireEvent(event))
    return request.respond(_describe(event, 0))


def _find_agents(state: State, names: list[str], event: Event) -> Steps[tuple[str, ...]]:
    """Return the agents that match an event's filters. As with gossip, concurrent changes may or may not count."""
    matches_node = yield from _compile("node", event.node_filter)
    matches_service = yield from _compile("service", event.service_filter)
    matches_tag = yield from _compile("tag", event.tag_filter)

    def has_service(agent: str) -> Steps[bool]:
        for _, _, data in state.scan(catalog_rows.make_key(catalog_rows.SERVICE_PREFIX, agent)):
            service = catalog_rows.decode_service(data)
            if service.id != catalog_rows.CONSUL_SERVICE and matches_service(service.id):
                if not event.tag_filter:
                    return True
                for tag in service.tags:
                    if matches_tag(tag):
                        return True
                    yield 5
            yield 20
        return False

    agents = []
    for name in names:
        is_match = matches_node(name) and (not event.service_filter or (yield from has_service(name)))
        if is_match:
            agents.append(catalog_rows.fold_case(name))
        yield 5
    return tuple(agents)


def _compile(kind: str, pattern: str) -> Steps[Callable[[str], bool]]:
    yield TURN_WORK
    try:
        return compile_pattern(pattern)
    except FilterError as error:
        raise ConsulError(500, f"Invalid {kind} filter: {error}") from None


def list_events(request: Request) -> HandlerResult:
    name, agent = request.query.get("name"), catalog_rows.fold_case(request.agent_name)

    def read(state: State) -> Found:
        acl, items = ResultFilter(request.authorizer), []
        for key, _, data in state.scan(events.EVENTS):
            event = events.decode_event(data)
            is_wanted = (not name or name == event.name) and (event.agents is None or agent in event.agents)
            if is_wanted and acl.can_read("event", event.name):
                items.append(_describe(event, events.number_of(key)))
        index = _hash_id(items[-1]["ID"]) if items else 1
        return Found(items, index, [events.LAST_KEY], is_hash=True, is_filtered=acl.is_filtered)

    return request.read(read)


def _hash_id(event_id: str) -> int:
    high, low = divmod(int(event_id.replace("-", ""), 16), 1 << 64)
    return high ^ low


def _describe(event: Event, number: int) -> dict[str, Any]:
    return {
        "ID": event.id,
        "Name": event.name,
        "Payload": event.payload or None,
        "NodeFilter": event.node_filter,
        "ServiceFilter": event.service_filter,
        "TagFilter": event.tag_filter,
        "Version": 1,
        "LTime": number,
    }


ROUTES: Final = (Route("PUT", "/v1/event/fire/", fire), Route("GET", "/v1/event/list", list_events))
