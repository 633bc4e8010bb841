"""Connecting, TLS and authenticating."""

import _socket
import encodings.idna  # noqa: F401 (A native thread must not wait for a patched import lock.)
import hashlib
import ssl
from contextlib import closing, suppress

from ._config import Config
from ._errors import ProtocolError, RefusedError
from ._limits import (
    BACKLOG_BYTES,
    CHUNK_BYTES,
    HANDSHAKE_TIMEOUT_S,
    KEEPALIVE_IDLE_S,
    SLOTS_MAX,
    TLS_PROBE_S,
)
from ._runtime import Socket, now, poll
from ._wire import SLOT_UNKNOWN

_MAGIC = b"TCKCLI3\0"
_VERSION = b"\0\3"
_HELLO_BYTES = 28
_SINGLE_FINGERPRINT = hashlib.sha256(b"ticketing/single/v3").digest()
_EMPTY_CLIENT_HELLO = bytes.fromhex("160301000401000000")
_TLS_ALERT = b"\x15\x03"
# The first byte of a TLS alert or handshake record.
_TLS_RECORD_TYPES = (0x15, 0x16)
_NOT_TICKETING = "not a Ticketing client port with wire version 3; check `connect`"


class Stream:
    """A non-blocking connection. TLS uses memory buffers, since `ssl.SSLSocket` may be patched."""

    def __init__(self, sock: Socket) -> None:
        self.sock = sock
        self.unsent = bytearray()
        # Bytes that arrived with the end of the handshake.
        self.unread = b""
        # Whether the last read suggests that more bytes are waiting.
        self.has_backlog = False
        self._tls: ssl.SSLObject | None = None
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()

    def receive(self) -> bytes:
        """Return the bytes that have arrived, which may be none."""
        try:
            if not (data := self.sock.recv(CHUNK_BYTES)):
                raise ConnectionError("closed by the server")
        except BlockingIOError:
            data = b""
        self.has_backlog = len(data) >= BACKLOG_BYTES
        if not self._tls:
            return data
        self._incoming.write(data)
        data = b""
        with suppress(ssl.SSLWantReadError, ssl.SSLZeroReturnError):
            while chunk := self._tls.read(CHUNK_BYTES):
                data += chunk
        return data

    def send(self, data: bytes = b"") -> None:
        """Append to `unsent`, and write as much of that as the socket takes."""
        if self._tls and data:
            self._tls.write(data)
            data = self._outgoing.read()
        self.unsent += data
        if self.unsent:
            try:
                del self.unsent[: self.sock.send(self.unsent)]
            except BlockingIOError:
                return

    def read(self, length: int, deadline: float) -> bytes:
        while len(self.unread) < length:
            self.unread += self._await_bytes(deadline)
        data, self.unread = self.unread[:length], self.unread[length:]
        return data

    def start_tls(self, context: ssl.SSLContext, host: str, deadline: float) -> None:
        tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        is_first = True
        while True:
            with suppress(ssl.SSLWantReadError):
                tls.do_handshake()
                break
            self.send(self._outgoing.read())
            data = self._await_bytes(deadline)
            if is_first and data[0] not in _TLS_RECORD_TYPES:
                raise RefusedError("the server does not use TLS; enable it, or remove `tls_ca`")
            is_first = False
            self._incoming.write(data)
        self.send(self._outgoing.read())
        self._tls = tls

    def _await_bytes(self, deadline: float) -> bytes:
        while not (data := self.receive()):
            if now() >= deadline:
                raise TimeoutError(f"no handshake within {HANDSHAKE_TIMEOUT_S:.0f} s")
            self.send()
            poll([self.sock], [self.sock] if self.unsent else [], deadline)
        return data


def connect(config: Config, address: str) -> tuple[Stream, int]:
    """Block until the server has accepted this client. Also return the server's slot."""
    server = config._endpoint(address)
    stream = Stream(_open(server.host, server.port))
    deadline = now() + HANDSHAKE_TIMEOUT_S
    try:
        if context := config._tls_context():
            _start_tls(stream, context, server.tls_name, deadline)
        elif _requires_tls(stream.sock, deadline):
            raise RefusedError(
                "this is an admin port, or a client port with TLS; check `connect`, or set `tls_ca`"
            )
        if stream.read(len(_MAGIC + _VERSION), deadline) != _MAGIC + _VERSION:
            raise RefusedError(_NOT_TICKETING)
        mode, slot, *nonce = stream.read(_HELLO_BYTES - len(_MAGIC + _VERSION), deadline)
        stream.send(_proof(config, mode, slot, bytes(nonce)))
        _check_result(stream.read(1, deadline)[0])
    except BaseException:
        stream.sock.close()
        raise
    return stream, slot


def _open(host: str, port: int) -> Socket:
    *others, last = _socket.getaddrinfo(host, port, 0, _socket.SOCK_STREAM)
    for family, *_, address in others:
        with suppress(OSError):
            return _open_address(family, address)
    return _open_address(last[0], last[-1])


def _open_address(family: int, address: tuple[object, ...]) -> Socket:
    sock = Socket(family)
    try:
        sock.setsockopt(_socket.IPPROTO_TCP, _socket.TCP_NODELAY, 1)
        sock.setsockopt(_socket.SOL_SOCKET, _socket.SO_KEEPALIVE, 1)
        if hasattr(_socket, "TCP_KEEPIDLE"):
            sock.setsockopt(_socket.IPPROTO_TCP, _socket.TCP_KEEPIDLE, KEEPALIVE_IDLE_S)
        sock.settimeout(HANDSHAKE_TIMEOUT_S)
        sock.connect(address)
        sock.setblocking(False)
    except BaseException:
        sock.close()
        raise
    return sock


def _start_tls(stream: Stream, context: ssl.SSLContext, host: str, deadline: float) -> None:
    try:
        stream.start_tls(context, host, deadline)
    except RefusedError:
        raise
    except ssl.SSLCertVerificationError as error:
        raise RefusedError(f"TLS: {error}; check `tls_ca` and the host in `connect`") from error
    except OSError as error:
        raise ConnectionError(f"TLS handshake: {error}") from error


def _requires_tls(sock: Socket, deadline: float) -> bool:
    """If the server is silent, find out on a second connection whether it awaits a ClientHello."""
    if poll([sock], [], now() + TLS_PROBE_S):
        return False
    reply = b""
    with suppress(OSError), closing(Socket(sock.family)) as probe:
        probe.connect_ex(sock.getpeername())
        if poll([sock], [probe], deadline) == [probe]:
            probe.send(_EMPTY_CLIENT_HELLO)
            while len(reply) < len(_TLS_ALERT) and probe in poll([sock, probe], [], deadline):
                reply += Stream(probe).receive()
    return reply.startswith(_TLS_ALERT)


def _proof(config: Config, mode: int, slot: int, nonce: bytes) -> bytes:
    if not ((mode == 1 and slot < SLOTS_MAX) or (mode == 0 and slot == SLOT_UNKNOWN)):
        raise RefusedError(_NOT_TICKETING)
    if mode and not config.identity:
        raise RefusedError("found a node of a cluster; set `identity`")
    if not mode and config.identity:
        raise RefusedError("found a single server; set `identity` only for a cluster")
    fingerprint = bytes.fromhex(config.identity) if config.identity else _SINGLE_FINGERPRINT
    message = b"TCK/CLIENT/AUTH3" + _VERSION + bytes([mode, *fingerprint, slot]) + nonce
    return config._secret.sign(message)


def _check_result(result: int) -> None:
    if result == 0:
        raise RefusedError("refused: check the client `token` and, in a cluster, the `identity`")
    if result != 1:
        raise ProtocolError(f"invalid handshake result {result}")
