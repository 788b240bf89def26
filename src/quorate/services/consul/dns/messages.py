"""Decodes DNS queries and encodes responses that fit the client's size limit (RFC 1035 and RFC 6891).

A response that is too large loses whole answers, each with its additional records. A subset of a service's instances is
still useful, and the answers are shuffled, so Consul does not set the TC flag by default. The flag is set here if
`DnsSettings.enable_truncate` asks for it, if the client accepts more than this server sends over UDP,
or if not even one answer fits.

Names are compressed. RFC 2782 forbids that for the target of an SRV record, but the target's address record can point
to it, as in Consul.

Names and records are plain bytes, because dnspython's objects cost several times as much as the lookup.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, TypeAlias

from dns.flags import AA, QR, RD, TC
from dns.rcode import Rcode
from dns.rdataclass import RdataClass
from dns.rdatatype import RdataType

from quorate.common.runtime.steps import Steps
from quorate.services.consul.dns_settings import PLAIN_UDP_BYTES

Name: TypeAlias = bytes
"""An uncompressed name in wire format. A label's length is below the code of any letter, so `lower` keeps it."""

ROOT: Final = b"\0"
HEADER: Final = struct.Struct(">6H")
MAX_QUERY_BYTES: Final = 1024
"""A question has at most 259 bytes. The limit bounds the time that parsing a hostile message takes."""
PLAIN_UDP_ANSWERS: Final = 3
"""Consul's limit for clients without EDNS."""
MAX_TCP_BYTES: Final = 65_535
MIN_RECORD_BYTES: Final = 16
RECORD_WORK: Final = 10
_MAX_LABEL_BYTES: Final = 63
_MAX_NAME_BYTES: Final = 255
_MAX_POINTER: Final = 0x3FFF
_RECORD_FIELDS: Final = struct.Struct(">HHIH")
"""The type, class, TTL and data length that follow a record's name."""
_TYPE_AND_CLASS: Final = struct.Struct(">HH")
_OPT: Final = struct.Struct(">BHHBBHH")
"""An EDNS record: the root name, type, UDP size, high bits of the code, version, flags and length of the options."""
_OPCODE_MASK: Final = 0x7800
_POINTER_BYTES: Final = 2
_LAST_POINTABLE_RECORD: Final = _MAX_POINTER - 18 - _MAX_NAME_BYTES
"""A pointer has 14 bits. It can reach the target of any SRV record that starts at or before this offset."""


class Query(NamedTuple):
    """A decoded query."""

    id: int
    flags: int
    """The flags that the response repeats."""
    question: bytes = b""
    """The encoded question section."""
    name: Name = ROOT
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


class Record(NamedTuple):
    """A resource record of class IN."""

    name: Name
    type: RdataType
    ttl_s: int
    data: bytes = b""
    targets: Sequence[Name] = ()
    """The names that precede `data`, and that may be compressed."""


class Answer(NamedTuple):
    """A record, and the address of its target, which is sent or omitted with it."""

    record: Record
    additional: Record | None = None


class Resolution(NamedTuple):
    """The response to one question."""

    code: Rcode
    answers: Sequence[Answer] = ()
    authority: Record | None = None
    """The record that accompanies an empty answer."""


def parse_name(host: str, domain: Name = ROOT) -> Name | None:
    """Return `host` as a name in `domain`, or None if DNS cannot represent it."""
    name = b""
    for label in host.removesuffix(".").encode().split(b"."):
        if not 0 < len(label) <= _MAX_LABEL_BYTES or len(name) + len(label) + len(domain) >= _MAX_NAME_BYTES:
            return None
        name += b"%c%b" % (len(label), label)
    return name + domain


def suffixes(name: Name) -> Iterator[Name]:
    """Yield a name and then each of its parents, except the root."""
    while name[0]:
        yield name
        name = name[name[0] + 1 :]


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
        end = HEADER.size
        while 0 < wire[end] <= _MAX_LABEL_BYTES:  # The first name has no earlier one to point to.
            end += wire[end] + 1
        name = wire[HEADER.size : end + 1]
        type_, class_ = _TYPE_AND_CLASS.unpack_from(wire, end + 1)
        end += 1 + _TYPE_AND_CLASS.size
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
    except IndexError, struct.error:
        is_valid = False
    if not is_valid or name[-1] or len(name) > _MAX_NAME_BYTES or (questions, answers, authorities) != (1, 0, 0):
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
    message = _Message(query, query.max_bytes - len(opt))
    additional: dict[Name, Record] = {}
    is_complete, answer_count, alias_count = True, 0, 0
    for record, address in resolution.answers:
        # Aliases do not count, or a long chain would lose the address at its end.
        alias_count += record.type == RdataType.CNAME
        if answer_count - alias_count >= query.max_answers:
            is_complete = False
        elif address is None or address.name.lower() in additional:
            is_complete = message.add(record)
        elif is_complete := message.add_with_target(record, address):
            additional[address.name.lower()] = address
        if not is_complete:
            break
        answer_count += 1
        yield RECORD_WORK
    if not is_complete and not query.is_tcp and (flags_truncation or query.is_capped or not answer_count):
        flags |= TC
    # The other sections are optional (RFC 2181, section 9).
    message.max_bytes, additional_count = query.max_bytes - len(opt), int(query.has_edns)
    authority = resolution.authority
    has_authority = is_complete and not answer_count and authority is not None and message.add(authority)
    for record in additional.values():
        if not message.add(record):
            break
        additional_count += 1
        yield RECORD_WORK
    HEADER.pack_into(message.wire, 0, query.id, flags, 1, answer_count, has_authority, additional_count)
    return bytes(message.wire) + opt


def _encode_opt(query: Query, code: Rcode) -> bytes:
    return _OPT.pack(0, RdataType.OPT, query.max_bytes, code >> 4, 0, 0, 0) if query.has_edns else b""


class _Message:
    """A response that is being encoded."""

    def __init__(self, query: Query, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self.wire = bytearray(HEADER.size)
        self._offsets: dict[Name, int] = {}
        """The positions of the names to which later ones can point, in lower case."""
        self._write_name(query.name)
        self.wire += query.question[-_TYPE_AND_CLASS.size :]

    def add(self, record: Record) -> bool:
        """Append a record, unless it does not fit."""
        wire, start, name_count = self.wire, len(self.wire), len(self._offsets)
        self._write_name(record.name)
        fields_start = len(wire)
        wire += bytes(_RECORD_FIELDS.size)
        for target in record.targets:
            self._write_name(target)
        wire += record.data
        if len(wire) > self.max_bytes:
            del wire[start:]
            while len(self._offsets) > name_count:
                self._offsets.popitem()
            return False
        data_bytes = len(wire) - fields_start - _RECORD_FIELDS.size
        _RECORD_FIELDS.pack_into(wire, fields_start, record.type, RdataClass.IN, record.ttl_s, data_bytes)
        return True

    def add_with_target(self, record: Record, address: Record) -> bool:
        """Like `add`, but set space aside for `address`, which follows all answers. `record` ends with its name."""
        target = address.name.lower()
        parent, can_point = target[target[0] + 1 :], len(self.wire) <= _LAST_POINTABLE_RECORD
        if can_point:
            owner_bytes = _POINTER_BYTES
        else:
            owner_bytes = len(target) - len(parent) + _POINTER_BYTES if parent in self._offsets else len(target)
        self.max_bytes -= owner_bytes + _RECORD_FIELDS.size + len(address.data)
        if not self.add(record):
            return False
        if can_point:  # If the target is compressed, as in an NS record, both names have an offset already.
            self._offsets.setdefault(target, len(self.wire) - len(target))
            self._offsets.setdefault(parent, len(self.wire) - len(parent))
        return True

    def _write_name(self, name: Name) -> None:
        while name[0]:
            if offset := self._offsets.get(folded := name.lower()):
                self.wire += (0xC000 | offset).to_bytes(_POINTER_BYTES)
                return
            if len(self.wire) <= _MAX_POINTER:
                self._offsets[folded] = len(self.wire)
            self.wire += name[: name[0] + 1]
            name = name[name[0] + 1 :]
        self.wire += ROOT
