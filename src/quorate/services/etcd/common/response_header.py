"""Encodes the header of every etcd response: the cluster ID, member ID, revision and Raft term."""

from __future__ import annotations

from hashlib import sha256
from typing import Final

from quorate.net.wire.etcd.etcd_pb2 import ResponseHeader
from quorate.net.wire.etcd.fast_encode import varint

_ONE_BYTE: Final = tuple(bytes([value]) for value in range(256))
_CLUSTER_ID_TAG: Final = b"\x08"
_MEMBER_ID_TAG: Final = b"\x10"
_REVISION_TAG: Final = b"\x18"
_TERM_TAG: Final = b"\x20"
_HEADER_TAG: Final = b"\x0a"


def etcd_cluster_id(cluster_id: str) -> int:
    """Return the nonzero 64-bit cluster ID that etcd clients see."""
    return _hash_to_id(cluster_id)


def etcd_member_id(cluster_id: str, node: int) -> int:
    """Return a node's nonzero 64-bit etcd member ID. It is the same on every frontend, and never changes."""
    return _hash_to_id(f"{cluster_id}/{node}")


def _hash_to_id(text: str) -> int:
    return int.from_bytes(sha256(text.encode()).digest()[:8]) or 1


class HeaderWriter:
    """Encodes the header field of etcd responses, and caches the parts that rarely change."""

    def __init__(self, cluster_id: int, member_id: int) -> None:
        self.cluster_id = cluster_id
        self.member_id = member_id
        self.term = 0
        self._fixed_fields = b""
        self._revision = -1
        self._encoded = b""
        """The encoded header for `_revision`. Reads in the same event loop iteration usually share it."""
        self._high_bits = -1
        """The revision without its low seven bits. `_prefix` and `_suffix` are valid as long as this is unchanged."""
        self._prefix = b""
        self._suffix = b""
        self._continuation_bit = 0
        self.set_term(0)

    def set_term(self, term: int) -> None:
        self.term = term
        cluster_id, member_id = varint(self.cluster_id), varint(self.member_id)
        self._fixed_fields = b"".join(
            (_CLUSTER_ID_TAG, cluster_id, _MEMBER_ID_TAG, member_id, _TERM_TAG, varint(term), _REVISION_TAG)
        )
        self._high_bits = self._revision = -1

    def write(self, revision: int) -> bytes:
        """Return the encoded header field, which may be placed before or after the other fields of a response."""
        if revision != self._revision:
            high_bits = revision >> 7
            if high_bits != self._high_bits:
                self._set_high_bits(high_bits)
            self._encoded = self._prefix + _ONE_BYTE[revision & 0x7F | self._continuation_bit] + self._suffix
            self._revision = revision
        return self._encoded

    def message(self, revision: int) -> ResponseHeader:
        """Return the header as a protobuf message, for responses that are not on a hot path."""
        return ResponseHeader(
            cluster_id=self.cluster_id, member_id=self.member_id, revision=revision, raft_term=self.term
        )

    def _set_high_bits(self, high_bits: int) -> None:
        self._high_bits = high_bits
        self._suffix = varint(high_bits) if high_bits else b""
        self._continuation_bit = 0x80 if high_bits else 0
        body_bytes = len(self._fixed_fields) + 1 + len(self._suffix)
        self._prefix = _HEADER_TAG + varint(body_bytes) + self._fixed_fields
