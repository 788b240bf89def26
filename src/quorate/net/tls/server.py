"""Server-side TLS for any asyncio protocol, which limits and schedules handshakes and can also admit plaintext.

The event loop's built-in TLS exposes a connection only after its handshake. Until then the connection cannot be
counted, and a thousand simultaneous handshakes all run in one event loop iteration. `quorate.net.listener.Listener`
therefore creates its connections through a `TlsAcceptor`.

Handshake input goes through the `InputScheduler`. After the handshake, the application protocol schedules its own
input. If the credentials allow plaintext, a client that does not start with a TLS handshake is served without TLS.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import ssl
import time
from collections.abc import Callable
from typing import Any, Final, cast

from quorate.common.runtime.fair_share import ClientId, FairShare, host_of
from quorate.common.runtime.log_throttle import RejectionLogThrottle
from quorate.net.server.input_scheduler import InputScheduler
from quorate.net.tls.credentials import TlsCredentials

_log = logging.getLogger(__name__)

MAX_PENDING_HANDSHAKES: Final = 1_000
"""Above this number of handshakes per listener, the oldest of the host with the most is dropped. Idle connections thus
cannot lock out real clients, which finish in a few round trips.
"""
EXPIRY_CHECK_INTERVAL_S: Final = 1.0
"""Certificates are compared with the wall clock periodically, because a timer would miss a step of that clock."""
_EXPIRED: Final = "its certificate has expired"
_READ_BYTES: Final = 256 << 10
_HANDSHAKE_RECORD_TYPE: Final = b"\x16"
"""The first byte of a TLS handshake. No other supported protocol starts with it."""


class _UntrustedError(Exception):
    """The client has completed the handshake with a certificate that is revoked, expired or no longer trusted."""


class TlsAcceptor:
    """Wraps a listener's connections in TLS, limits pending handshakes and closes connections that lose trust."""

    def __init__(
        self,
        credentials: TlsCredentials | ssl.SSLContext,
        input_scheduler: InputScheduler,
        protocol_factory: Callable[[], asyncio.Protocol],
        handshake_timeout_s: float,
    ) -> None:
        """Create the acceptor.

        Args:
            credentials: Reloadable credentials, or a fixed TLS context.
            input_scheduler: Schedules the processing of handshakes.
            protocol_factory: Creates the application protocol once the handshake is complete.
            handshake_timeout_s: Seconds allowed for a handshake.
        """
        self.credentials = credentials if isinstance(credentials, TlsCredentials) else TlsCredentials(credentials)
        self.credentials.change_callbacks[self._close_untrusted] = None
        self.credentials.revocation_callbacks[self._close_revoked] = None
        self.input_scheduler = input_scheduler
        self.protocol_factory = protocol_factory
        self.handshake_timeout_s = handshake_timeout_s
        self.pending_handshakes: FairShare[_TlsProtocol] = FairShare()
        """Connections whose handshake is incomplete."""
        self.client_certificates: dict[_TlsProtocol, bytes] = {}
        """The certificate (DER) of each connection that authenticated with one."""
        self.log_throttle = RejectionLogThrottle()
        self._expiry_timer: asyncio.TimerHandle | None = None

    def create_protocol(self) -> asyncio.Protocol:
        """Return the protocol for a new connection. Pass this method to `loop.create_server`."""
        return _TlsProtocol(self)

    def register(self, tls_protocol: _TlsProtocol) -> None:
        pending = self.pending_handshakes
        pending.add(tls_protocol, ClientId("", host_of(tls_protocol.peer_address())))
        if len(pending) > MAX_PENDING_HANDSHAKES and (victim := pending.oldest_anonymous()) is not None:
            victim.reject("too many TLS handshakes are in progress")

    def _close_untrusted(self) -> None:
        """Close the connections whose certificates are not trusted after a change of credentials."""
        for tls_protocol, certificate in list(self.client_certificates.items()):
            if not self.credentials.is_trusted(certificate):
                self._disconnect(tls_protocol, "its certificate is no longer trusted")

    def _close_revoked(self) -> None:
        for tls_protocol, certificate in list(self.client_certificates.items()):
            if (reason := self.credentials.revocation_reason(certificate)) is not None:
                self._disconnect(tls_protocol, reason)

    def schedule_expiry_check(self) -> None:
        if self._expiry_timer is None and self.client_certificates and self.credentials.closes_expired:
            self._expiry_timer = asyncio.get_running_loop().call_later(EXPIRY_CHECK_INTERVAL_S, self._close_expired)

    def _close_expired(self) -> None:
        self._expiry_timer, now_s = None, time.time()
        for tls_protocol in [each for each in self.client_certificates if each.expiry_s < now_s]:
            self._disconnect(tls_protocol, _EXPIRED)
        self.schedule_expiry_check()

    def _disconnect(self, tls_protocol: _TlsProtocol, reason: str) -> None:
        _log.warning("closing %s: %s", tls_protocol.peer_address(), reason)
        self.credentials.on_rejected(tls_protocol.peer_address(), reason)
        tls_protocol.abort()

    def close(self) -> None:
        """Abort all pending handshakes and stop watching the credentials."""
        self.credentials.change_callbacks.pop(self._close_untrusted, None)
        self.credentials.revocation_callbacks.pop(self._close_revoked, None)
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        for tls_protocol in list(self.pending_handshakes.holders()):
            tls_protocol.abort()


class _TlsProtocol(asyncio.Protocol):
    """Runs TLS on one accepted socket and passes the decrypted data to the application protocol."""

    def __init__(self, acceptor: TlsAcceptor) -> None:
        self.has_queued_input = False
        self._acceptor = acceptor
        self._transport: asyncio.Transport
        self._tls: ssl.SSLObject | None = None
        """Created when the first bytes arrive, so that an idle connection is cheap."""
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._app_protocol: asyncio.Protocol | None = None
        """Set once the handshake is complete or the client turns out to use plaintext."""
        self._handshake_timer: asyncio.TimerHandle
        self.is_app_paused = False
        """Whether the application protocol has paused reading."""
        self.expiry_s = math.inf
        """When the client's certificate expires, in Unix seconds."""

    # --- Transport callbacks -----------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        loop = asyncio.get_running_loop()
        self._handshake_timer = loop.call_later(
            self._acceptor.handshake_timeout_s, self.reject, "the TLS handshake timed out"
        )
        self._acceptor.register(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._end_handshake_phase()
        self._acceptor.input_scheduler.remove(self)
        self._acceptor.client_certificates.pop(self, None)
        # Break the reference cycle with the application protocol, because a node rarely collects old cycles (see
        # `quorate.node.host.gc_tuning`).
        app_protocol, self._app_protocol = self._app_protocol, None
        if app_protocol is not None:
            app_protocol.connection_lost(exc)

    def pause_writing(self) -> None:
        if self._app_protocol is not None:
            self._app_protocol.pause_writing()

    def resume_writing(self) -> None:
        if self._app_protocol is not None:
            self._app_protocol.resume_writing()

    def eof_received(self) -> bool | None:
        if self._app_protocol is not None and self._tls is None:
            return self._app_protocol.eof_received()
        return self._acceptor.input_scheduler.close_soon(self._transport)

    def data_received(self, data: bytes) -> None:
        if (self._app_protocol is not None and not self.has_queued_input) or self._acceptor.input_scheduler.admit(
            self, data
        ):
            self.process_input(data)

    # --- Scheduled input ---------------------------------------------------------------------

    def process_input(self, data: bytes) -> None:
        if self._transport.is_closing():
            return
        if self._tls is None and not (self._app_protocol is None and self._should_use_tls(data)):
            self._forward_plaintext(data)
            return
        self._incoming.write(data)
        try:
            if self._app_protocol is None:
                self._do_handshake()
            plaintext, is_eof = self._decrypt()
        except ssl.SSLWantReadError:
            self.flush()
            return
        except _UntrustedError as error:
            self.reject(str(error))
            return
        except ssl.SSLError as error:
            self.flush()  # Send the TLS alert.
            self.reject(getattr(error, "verify_message", None) or error.reason or str(error))
            return
        self.flush()
        if plaintext and self._app_protocol is not None:
            self._app_protocol.data_received(plaintext)
        if is_eof and not self._transport.is_closing():
            self.send_close_notify()  # Each side must send one (RFC 8446, section 6.1).
            self._transport.close()

    def set_app_protocol(self, app_protocol: asyncio.Protocol) -> None:
        """Replace the application protocol."""
        self._app_protocol = app_protocol

    def update_reading(self) -> None:
        if self.has_queued_input or self.is_app_paused:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    def abort(self) -> None:
        self._transport.abort()

    def peer_address(self) -> object:
        return self._transport.get_extra_info("peername")

    # --- Plaintext ---------------------------------------------------------------------------

    def _should_use_tls(self, data: bytes) -> bool:
        """Return whether the first byte starts a TLS handshake or plaintext is not allowed."""
        return data.startswith(_HANDSHAKE_RECORD_TYPE) or not self._acceptor.credentials.allows_plaintext

    def _forward_plaintext(self, data: bytes) -> None:
        if self._app_protocol is None:
            self._end_handshake_phase()
            self._app_protocol = self._acceptor.protocol_factory()
            self._app_protocol.connection_made(_PlaintextTransport(self, self._transport))
        self._app_protocol.data_received(data)

    # --- TLS ---------------------------------------------------------------------------------

    def _do_handshake(self) -> None:
        """Advance the handshake. Raise `ssl.SSLWantReadError` if it needs more input, or `ssl.SSLError` if it fails."""
        credentials = self._acceptor.credentials
        if self._tls is None:
            self._tls = credentials.context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._tls.do_handshake()
        self._end_handshake_phase()
        if certificate := self._tls.getpeercert(binary_form=True):
            # A resumed session also reports its certificate here, although OpenSSL has not verified it again.
            if (reason := credentials.revocation_reason(certificate)) is not None:
                raise _UntrustedError(reason)
            if fields := self._tls.getpeercert():
                self.expiry_s = ssl.cert_time_to_seconds(str(fields["notAfter"]))
            if self.expiry_s < time.time():
                raise _UntrustedError(_EXPIRED)
            # A handshake that began before a reload was verified against the previous CAs.
            if self._tls.context is not credentials.context and not credentials.is_trusted(certificate):
                raise _UntrustedError("its certificate is no longer trusted")
            self._acceptor.client_certificates[self] = certificate
            self._acceptor.schedule_expiry_check()
        self._app_protocol = self._acceptor.protocol_factory()
        self._app_protocol.connection_made(TlsTransport(self, self._transport, self._tls))

    def _decrypt(self) -> tuple[bytes, bool]:
        """Return the plaintext of all complete records, and whether the client has closed TLS.

        May raise `ssl.SSLError`.
        """
        assert self._tls is not None
        chunks = []
        try:
            while chunk := self._tls.read(_READ_BYTES):
                chunks.append(chunk)
        except ssl.SSLWantReadError:
            return b"".join(chunks), False
        except ssl.SSLZeroReturnError:
            pass
        return b"".join(chunks), True

    def encrypt(self, data: bytes | bytearray | memoryview) -> None:
        assert self._tls is not None
        remaining = memoryview(data)
        try:
            while remaining:
                remaining = remaining[self._tls.write(remaining) :]
        except ssl.SSLError as error:
            # For example, the client has sent only the start of a post-handshake message.
            self.reject(f"cannot write: {error}")
            return
        self.flush()

    def send_close_notify(self) -> None:
        """Send the TLS close_notify alert."""
        assert self._tls is not None
        with contextlib.suppress(ssl.SSLError):  # `unwrap` wants the client's close_notify too.
            self._tls.unwrap()
        self.flush()

    def flush(self) -> None:
        if self._outgoing.pending:
            self._transport.write(self._outgoing.read())

    def reject(self, reason: str) -> None:
        """Report a TLS failure and close the connection."""
        if self._acceptor.log_throttle.should_log(self.peer_address(), reason):
            _log.info("closing %s: %s", self.peer_address(), reason)
        self._acceptor.credentials.on_rejected(self.peer_address(), reason)
        self._end_handshake_phase()
        self._transport.close()

    def _end_handshake_phase(self) -> None:
        self._handshake_timer.cancel()
        self._acceptor.pending_handshakes.remove(self)


class _PlaintextTransport(asyncio.Transport):
    """The transport given to the application protocol when a client of a `TlsAcceptor` uses plaintext."""

    def __init__(self, tls_protocol: _TlsProtocol, raw_transport: asyncio.Transport) -> None:
        super().__init__()
        self._tls_protocol = tls_protocol
        self._raw_transport = raw_transport

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._raw_transport.get_extra_info(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._tls_protocol.set_app_protocol(cast(asyncio.Protocol, protocol))

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._raw_transport.write(data)

    def close(self) -> None:
        self._raw_transport.close()

    def abort(self) -> None:
        self._raw_transport.abort()

    def is_closing(self) -> bool:
        return self._raw_transport.is_closing()

    def pause_reading(self) -> None:
        self._tls_protocol.is_app_paused = True
        self._tls_protocol.update_reading()

    def resume_reading(self) -> None:
        self._tls_protocol.is_app_paused = False
        self._tls_protocol.update_reading()

    def is_reading(self) -> bool:
        return self._raw_transport.is_reading()

    def get_write_buffer_size(self) -> int:
        return self._raw_transport.get_write_buffer_size()

    def can_write_eof(self) -> bool:
        return False


class TlsTransport(_PlaintextTransport):
    """The transport given to the application protocol on a TLS connection, which encrypts all writes."""

    def __init__(self, tls_protocol: _TlsProtocol, raw_transport: asyncio.Transport, tls: ssl.SSLObject) -> None:
        super().__init__(tls_protocol, raw_transport)
        self._tls = tls

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "ssl_object":
            return self._tls
        return self._tls.getpeercert() if name == "peercert" else self._raw_transport.get_extra_info(name, default)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self._raw_transport.is_closing():
            self._tls_protocol.encrypt(data)

    def send_close_notify(self) -> None:
        """End the output. The connection closes when the client ends its own."""
        if not self._raw_transport.is_closing():
            self._tls_protocol.send_close_notify()

    def close(self) -> None:
        self.send_close_notify()
        self._raw_transport.close()
