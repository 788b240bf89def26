"""Decodes DNS queries and encodes responses that fit the client's size limit (RFC 1035 and RFC 6891).

A response that is too large loses whole answers, each with its additional records. A subset of a service's instances is
still useful, and the answers are shuffled, so Consul does not set the TC flag by default. The flag is set here if
`consul.dns_enable_truncate` asks for it, or if not even one answer fits.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, TypeAlias

import dns.exception
import dns.message
from dns.flags import AA, QR, RD, TC
from dns.name import Name
from dns.opcode import Opcode
from dns.rcode import Rcode
from dns.rdataclass import RdataClass
from dns.rdatatype import RdataType
from dns.renderer import ADDITIONAL, ANSWER, AUTHORITY, Renderer
from dns.rrset import RRset

from quorate.common.runtime.steps import Steps

HEADER: Final = struct.Struct(">6H")
PLAIN_UDP_BYTES: Final = 512
PLAIN_UDP_ANSWERS: Final = 3
"""Consul's limit for clients without EDNS."""
MAX_UDP_BYTES: Final = 4096
"""Limits how much a query with a forged source address is amplified, whatever size it advertises."""
MAX_TCP_BYTES: Final = 65_535
OPT_BYTES: Final = 11
MIN_RECORD_BYTES: Final = 16
RECORD_WORK: Final = 50
_OPCODE_MASK: Final = 0x7800


class Answer(NamedTuple):
    """Records that are sent or omitted together, such as an SRV record and the address of its target."""

    records: Sequence[RRset]
    additional: Sequence[RRset] = ()


class Resolution(NamedTuple):
    """The response to one question."""

    code: Rcode
    answers: Sequence[Answer] = ()
    authority: RRset | None = None
    """The record that accompanies an empty answer."""


Resolver: TypeAlias = Callable[[Name, RdataType, int], Steps[Resolution]]
"""Answers a question. The last argument is the number of answers at which it may stop."""


def respond(resolve: Resolver, flags_truncation: bool, wire: bytes, is_tcp: bool) -> Steps[bytes | None]:
    """Return the response to a query, or None if the bytes must be ignored."""
    if len(wire) < HEADER.size:
        return None
    id_, flags, questions, answers, authorities, additionals = HEADER.unpack_from(wire)
    if flags & QR:
        return None  # Two servers would otherwise answer each other forever.
    flags = QR | flags & (RD | _OPCODE_MASK)
    if flags & _OPCODE_MASK != Opcode.QUERY:
        return HEADER.pack(id_, flags | Rcode.NOTIMP, 0, 0, 0, 0)
    query = _parse(wire) if (questions, answers, authorities) == (1, 0, 0) and additionals <= 1 else None
    if query is None:
        return HEADER.pack(id_, flags | Rcode.FORMERR, 0, 0, 0, 0)
    question, has_edns = query.question[0], query.edns >= 0
    max_bytes = MAX_TCP_BYTES if is_tcp else min(max(query.payload, PLAIN_UDP_BYTES), MAX_UDP_BYTES)
    max_answers = max_bytes // MIN_RECORD_BYTES if is_tcp or has_edns else PLAIN_UDP_ANSWERS
    if query.edns > 0:
        resolution = Resolution(Rcode.BADVERS)
    elif question.rdclass not in (RdataClass.IN, RdataClass.ANY):
        resolution = Resolution(Rcode.REFUSED)
    elif question.rdtype in (RdataType.AXFR, RdataType.IXFR):
        resolution = Resolution(Rcode.NOTIMP)
    else:
        resolution = yield from resolve(question.name, question.rdtype, max_answers + 1)
    if resolution.code in (Rcode.NOERROR, Rcode.NXDOMAIN):
        flags |= AA

    renderer = Renderer(id_, flags | resolution.code & 0xF, max_bytes)
    renderer.add_question(question.name, question.rdtype, question.rdclass)
    renderer.reserve(OPT_BYTES if has_edns else 0)
    is_complete = yield from _render(renderer, resolution, max_answers)
    if not is_complete and not is_tcp and (flags_truncation or not renderer.counts[ANSWER]):
        renderer.flags |= TC
    renderer.release_reserved()
    if has_edns:
        renderer.add_edns(0, resolution.code >> 4 << 24, MAX_UDP_BYTES)
    renderer.write_header()
    return bytes(renderer.get_wire())


def _parse(wire: bytes) -> dns.message.Message | None:
    try:
        return dns.message.from_wire(wire)
    except Exception:  # dnspython's record parsers also raise errors that are not `DNSException`s.
        return None


def _render(renderer: Renderer, resolution: Resolution, max_answers: int) -> Steps[bool]:
    """Add as many answers as fit, and return whether that was all of them."""
    additional: dict[tuple[Name, RdataType], RRset] = {}
    max_bytes, is_complete = renderer.max_size, True
    try:
        for count, answer in enumerate(resolution.answers):
            if count == max_answers:
                is_complete = False
                break
            new = {(record.name, record.rdtype): record for record in answer.additional}
            # An additional record follows all answers, so its space is set aside.
            renderer.max_size -= sum(_size(record) for key, record in new.items() if key not in additional)
            for record in answer.records:
                renderer.add_rrset(ANSWER, record)
            additional.update(new)
            yield RECORD_WORK
    except dns.exception.TooBig:
        is_complete = False
    renderer.max_size = max_bytes
    try:
        if is_complete and not renderer.counts[ANSWER] and resolution.authority is not None:
            renderer.add_rrset(AUTHORITY, resolution.authority)
        for record in additional.values():
            renderer.add_rrset(ADDITIONAL, record)
            yield RECORD_WORK
    except dns.exception.TooBig:
        pass  # These sections are optional (RFC 2181, section 9).
    return is_complete


def _size(record: RRset) -> int:
    """Return the size of an address record without name compression."""
    return sum(len(label) + 1 for label in record.name.labels) + 10 + (4 if record.rdtype == RdataType.A else 16)
