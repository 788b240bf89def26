"""Decodes DNS queries and encodes responses that fit the client's size limit (RFC 1035 and RFC 6891).

A response that is too large loses whole answers, each with its additional records. A subset of a service's instances is
still useful, and the answers are shuffled, so Consul does not set the TC flag by default. The flag is set here if
`DnsSettings.enable_truncate` asks for it, if the client accepts more than this server sends over UDP,
or if not even one answer fits.

Names are compressed. RFC 2782 forbids that for the target of an SRV record, but the target's address record can point
to it, as in Consul.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

import dns.exception
import dns.name
from dns.flags import AA, QR, RD, TC
from dns.name import Name
from dns.rcode import Rcode
from dns.rdataclass import RdataClass
from dns.rdatatype import RdataType
from dns.renderer import ADDITIONAL, ANSWER, AUTHORITY, Renderer
from dns.rrset import RRset

from quorate.common.runtime.steps import Steps
from quorate.services.consul.dns_settings import PLAIN_UDP_BYTES

HEADER: Final = struct.Struct(">6H")
MAX_QUERY_BYTES: Final = 1024
"""A question has at most 259 bytes. The limit bounds the time that parsing a hostile message takes."""
PLAIN_UDP_ANSWERS: Final = 3
"""Consul's limit for clients without EDNS."""
MAX_TCP_BYTES: Final = 65_535
MIN_RECORD_BYTES: Final = 16
RECORD_WORK: Final = 50
_TYPE_AND_CLASS: Final = struct.Struct(">HH")
_OPT: Final = struct.Struct(">BHHBBHH")
"""An EDNS record: the root name, type, UDP size, high bits of the code, version, flags and length of the options."""
_OPCODE_MASK: Final = 0x7800
_POINTER_BYTES: Final = 2
_LAST_POINTABLE_RECORD: Final = 0x3FFF - 18 - 255
"""A pointer has 14 bits. It can reach the target of any SRV record that starts at or before this offset."""


class Query(NamedTuple):
    """A decoded query."""

    id: int
    flags: int
    """The flags that the response repeats."""
    question: bytes = b""
    """The encoded question section."""
    name: Name = dns.name.root
    type: RdataType = RdataType.NONE
    is_tcp: bool = False
    has_edns: bool = False
    max_bytes: int = PLAIN_UDP_BYTES
    """The size of the largest response that both the client and this server allow."""
    error: Rcode = Rcode.NOERROR
    """The response code, if the query is malformed or unsupported."""
    is_capped: bool = False
    """Whether the client accepts a larger UDP response than `max_bytes`."""

    @property
    def max_answers(self) -> int:
        return self.max_bytes // MIN_RECORD_BYTES if self.is_tcp or self.has_edns else PLAIN_UDP_ANSWERS


class Answer(NamedTuple):
    """A record, and the addresses of its target, which are sent or omitted with it."""

    record: RRset
    additional: Sequence[RRset] = ()


class Resolution(NamedTuple):
    """The response to one question."""

    code: Rcode
    answers: Sequence[Answer] = ()
    authority: RRset | None = None
    """The record that accompanies an empty answer."""


def decode_query(wire: bytes, is_tcp: bool, max_udp_bytes: int) -> Query | None:
    """Decode a query, or return None if the bytes must be ignored. EDNS options are skipped."""
    if not HEADER.size <= len(wire) <= MAX_QUERY_BYTES:
        return None
    id_, flags, questions, answers, authorities, additionals = HEADER.unpack_from(wire)
    if flags & QR.value:
        return None  # Two servers would otherwise answer each other forever.
    flags &= RD.value | _OPCODE_MASK
    if flags & _OPCODE_MASK:
        return Query(id_, flags, error=Rcode.NOTIMP)
    try:
        # Without the header, the name has no earlier bytes to point to.
        name, name_bytes = dns.name.from_wire(wire[HEADER.size :], 0)
        type_, class_ = _TYPE_AND_CLASS.unpack_from(wire, HEADER.size + name_bytes)
        end = HEADER.size + name_bytes + _TYPE_AND_CLASS.size
        if additionals:
            owner, opt_type, udp_bytes, _, version, _, option_bytes = _OPT.unpack_from(wire, end)
            is_valid = (additionals, owner, opt_type, len(wire)) == (
                1,
                0,
                RdataType.OPT,
                end + _OPT.size + option_bytes,
            )
        else:
            udp_bytes, version, is_valid = 0, 0, len(wire) == end
    except dns.exception.DNSException, struct.error:
        is_valid = False
    if not is_valid or (questions, answers, authorities) != (1, 0, 0):
        return Query(id_, flags, error=Rcode.FORMERR)
    error = Rcode.NOERROR
    if version:
        error = Rcode.BADVERS
    elif class_ not in (RdataClass.IN, RdataClass.ANY):
        error = Rcode.REFUSED
    elif type_ in (RdataType.AXFR, RdataType.IXFR):
        error = Rcode.NOTIMP
    max_bytes = MAX_TCP_BYTES if is_tcp else min(max(udp_bytes, PLAIN_UDP_BYTES), max_udp_bytes)
    question = wire[HEADER.size : end]
    return Query(
        id_,
        flags,
        question,
        name,
        RdataType.make(type_),
        is_tcp,
        bool(additionals),
        max_bytes,
        error,
        udp_bytes > max_bytes,
    )


def code_of(response: bytes) -> Rcode:
    """Return the response code in a message's header."""
    return Rcode(response[3] & 0xF)


def encode_empty(query: Query, code: Rcode, flags: int = 0) -> bytes:
    """Return a response without records."""
    flags |= QR | query.flags | code & 0xF
    header = HEADER.pack(query.id, flags, bool(query.question), 0, 0, query.has_edns)
    return header + query.question + _encode_opt(query, code)


def encode_response(query: Query, resolution: Resolution, flags_truncation: bool) -> Steps[bytes]:
    """Return a response with as many answers as the client accepts."""
    flags = QR | query.flags | resolution.code | (AA if resolution.code in (Rcode.NOERROR, Rcode.NXDOMAIN) else 0)
    opt = _encode_opt(query, resolution.code)
    renderer = Renderer(query.id, flags, query.max_bytes - len(opt))
    renderer.add_question(query.name, *_TYPE_AND_CLASS.unpack(query.question[-_TYPE_AND_CLASS.size :]))
    is_complete = yield from _render(renderer, resolution, query.max_answers)
    if not is_complete and not query.is_tcp and (flags_truncation or query.is_capped or not renderer.counts[ANSWER]):
        renderer.flags |= TC
    renderer.counts[ADDITIONAL] += query.has_edns
    renderer.write_header()
    return bytes(renderer.get_wire()) + opt


def _encode_opt(query: Query, code: Rcode) -> bytes:
    return _OPT.pack(0, RdataType.OPT, query.max_bytes, code >> 4, 0, 0, 0) if query.has_edns else b""


def _render(renderer: Renderer, resolution: Resolution, max_answers: int) -> Steps[bool]:
    """Add as many answers as fit, and return whether that was all of them."""
    additional: dict[Name, Sequence[RRset]] = {}
    max_bytes, is_complete, count = renderer.max_size, True, 0
    try:
        for answer in resolution.answers:
            # Aliases do not count, or a long chain would lose the address at its end.
            count += answer.record.rdtype != RdataType.CNAME
            if count > max_answers:
                is_complete = False
                break
            if answer.additional and (target := answer.additional[0].name) not in additional:
                _add_with_target(renderer, answer, target)
                additional[target] = answer.additional
            else:
                renderer.add_rrset(ANSWER, answer.record)
            yield RECORD_WORK
    except dns.exception.TooBig:
        is_complete = False
    renderer.max_size = max_bytes
    try:
        if is_complete and not renderer.counts[ANSWER] and resolution.authority is not None:
            renderer.add_rrset(AUTHORITY, resolution.authority)
        for records in additional.values():
            for record in records:
                renderer.add_rrset(ADDITIONAL, record)
                yield RECORD_WORK
    except dns.exception.TooBig:
        pass  # These sections are optional (RFC 2181, section 9).
    return is_complete


def _add_with_target(renderer: Renderer, answer: Answer, target: Name) -> None:
    """Add a record that ends with `target`, and set space aside for its addresses, which follow all answers."""
    target_bytes, label_bytes = sum(map(len, target.labels)) + len(target), len(target[0]) + 1
    if can_point := renderer.output.tell() <= _LAST_POINTABLE_RECORD:
        owner_bytes = _POINTER_BYTES
    else:
        owner_bytes = label_bytes + _POINTER_BYTES if target.parent() in renderer.compress else target_bytes
    renderer.max_size -= sum(owner_bytes + 10 + (4 if each.rdtype == RdataType.A else 16) for each in answer.additional)
    renderer.add_rrset(ANSWER, answer.record)
    if can_point:
        # If dnspython has compressed the target, as in an NS record, both names are in the table already.
        offset = renderer.output.tell() - target_bytes
        renderer.compress.setdefault(target, offset)
        renderer.compress.setdefault(target.parent(), offset + label_bytes)
