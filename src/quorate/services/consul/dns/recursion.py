"""Forwards queries to recursors, which are the name servers for all other domains.

Responses are passed on without being decoded or cached. Each attempt has a new source port and a random ID, so that a
response is hard to forge (RFC 5452).
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
from collections.abc import Sequence
from typing import Final

import dns.message
import dns.name
from dns.flags import QR, TC
from dns.rcode import Rcode
from dns.rdatatype import RdataType
from dns.rrset import RRset

from quorate.common.runtime.fair_share import ClientId, FairShare
from quorate.common.runtime.steps import Steps
from quorate.services.consul.dns.messages import (
    HEADER,
    MAX_TCP_BYTES,
    RECORD_WORK,
    Answer,
    Name,
    Query,
    Record,
    code_of,
    decode_query,
    encode_empty,
)

RECURSOR_TIMEOUT_S: Final = 2.0
"""The default of Consul's `recursor_timeout`."""
MAX_FORWARDED_QUERIES: Final = 128
"""Half of `MAX_PENDING_DATAGRAMS`, so that silent recursors leave room for queries about the catalog."""
MAX_STRAY_DATAGRAMS: Final = 8
MAX_DECODED_BYTES: Final = 4096
"""Bounds the time that decoding a response takes, because that is a single step."""


class Forwarder:
    """Sends a limited number of concurrent queries to recursors. At the limit, the host with the most loses one."""

    def __init__(self) -> None:
        self._in_flight: FairShare[asyncio.Timeout] = FairShare()
        """Each query has a timeout without a deadline, through which another query can end it."""

    async def forward(self, recursors: Sequence[tuple[str, int]], query: Query, wire: bytes, host: str) -> bytes | None:
        """Try the recursors in order, over the client's transport. Return None if all fail, or at the limit."""
        client = ClientId("", host)
        if len(self._in_flight) >= MAX_FORWARDED_QUERIES:
            if (victim := self._in_flight.find_victim(client)) is None:
                return None
            self._in_flight.remove(victim)
            victim.reschedule(0)
        eviction = asyncio.timeout(None)
        self._in_flight.add(eviction, client)
        try:
            async with eviction:
                return await _ask_in_order(recursors, query, wire)
        except TimeoutError:
            return None
        finally:
            self._in_flight.remove(eviction)

    async def look_up(
        self, recursors: Sequence[tuple[str, int]], name: Name, type_: RdataType, host: str
    ) -> bytes | None:
        """Return the recursors' response to a question, or None. A truncated one is requested again over TCP."""
        question = dns.name.from_wire(name, 0)[0]
        wire = dns.message.make_query(question, type_, use_edns=0, payload=MAX_DECODED_BYTES, id=0).to_wire()
        for is_tcp in (False, True):
            query = decode_query(wire, is_tcp, MAX_DECODED_BYTES)
            assert query is not None
            response = await self.forward(recursors, query, wire, host)
            if response is None or not HEADER.unpack_from(response)[1] & TC:
                return response
        return None


def starts_with_alias(query: Query, response: bytes) -> bool:
    """Return whether the first answer in a response from the catalog is a CNAME record."""
    # That record's name is a pointer to the question.
    return response.startswith(b"\xc0\x0c" + RdataType.CNAME.to_bytes(2), HEADER.size + len(query.question))


def decode_answers(response: bytes | None) -> Steps[list[Answer] | None]:
    """Return the answer section of a response, or None if the response is missing, malformed or too large."""
    if response is None or len(response) > MAX_DECODED_BYTES:
        return None
    try:
        records = dns.message.from_wire(response, one_rr_per_rrset=True).answer
    except Exception:  # dnspython's record parsers also raise errors that are not `DNSException`s.
        return None
    yield 5 * RECORD_WORK * len(records)
    return [Answer(_to_record(each)) for each in records if each]


def _to_record(rrset: RRset) -> Record:
    record, data = Record(rrset.name.to_wire() or b"", rrset.rdtype, rrset.ttl), rrset[0].to_wire() or b""
    return record._replace(targets=(data,)) if record.type == RdataType.CNAME else record._replace(data=data)


async def _ask_in_order(recursors: Sequence[tuple[str, int]], query: Query, wire: bytes) -> bytes | None:
    exchange = _exchange_tcp if query.is_tcp else _exchange_udp
    for recursor in recursors:
        with contextlib.suppress(OSError, EOFError):
            async with asyncio.timeout(RECURSOR_TIMEOUT_S):
                response = await exchange(recursor, query, secrets.token_bytes(2) + wire[2:])
            if response is not None and code_of(response) in (Rcode.NOERROR, Rcode.NXDOMAIN):
                fits = len(response) <= query.max_bytes
                return wire[:2] + response[2:] if fits else encode_empty(query, Rcode.NOERROR, TC)
    return None


async def _exchange_udp(recursor: tuple[str, int], query: Query, wire: bytes) -> bytes | None:
    with socket.socket(socket.AF_INET6 if ":" in recursor[0] else socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.setblocking(False)
        udp.connect(recursor)  # The kernel then drops datagrams from other senders, and reports a closed port.
        udp.send(wire)
        for _ in range(MAX_STRAY_DATAGRAMS):
            response = await asyncio.get_running_loop().sock_recv(udp, MAX_TCP_BYTES)
            if _is_response(response, query, wire):
                return response
    return None


async def _exchange_tcp(recursor: tuple[str, int], query: Query, wire: bytes) -> bytes | None:
    reader, writer = await asyncio.open_connection(*recursor)
    try:
        writer.write(len(wire).to_bytes(2) + wire)
        response = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
    finally:
        writer.transport.abort()
    return response if _is_response(response, query, wire) else None


def _is_response(response: bytes, query: Query, wire: bytes) -> bool:
    has_question = response[HEADER.size : HEADER.size + len(query.question)].lower() == query.question.lower()
    return has_question and response[:2] == wire[:2] and bool(HEADER.unpack_from(response)[1] & QR)
