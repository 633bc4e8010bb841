"""Connecting and authenticating."""

import hashlib
import hmac
import os
import socket
import ssl

from ._config import Config, split_address
from ._errors import ProtocolError, RefusedError
from ._limits import HANDSHAKE_TIMEOUT_S, KEEPALIVE_IDLE_S
from ._link import Link
from ._wire import SLOT_UNKNOWN

_MAGIC = b"TCKCLI3\0"
_VERSION = b"\0\3"
_HELLO_BYTES = 28
_SINGLE_FINGERPRINT = hashlib.sha256(b"ticketing/single/v3").digest()


def connect(config: Config, link: Link) -> socket.socket:
    """Block until the link's server has accepted this client. Return a non-blocking socket."""
    host, port = split_address(link.address)
    sock = socket.create_connection((host, port), HANDSHAKE_TIMEOUT_S)
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if hasattr(socket, "TCP_KEEPIDLE"):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE_S)
        if config.tls:
            sock = _start_tls(config.tls, sock, host)
        sock.sendall(_proof(config, link, _read(sock, _HELLO_BYTES)))
        _check_result(_read(sock, 1)[0])
        sock.setblocking(False)
    except BaseException:
        sock.close()
        raise
    return sock


def _start_tls(context: ssl.SSLContext, sock: socket.socket, host: str) -> socket.socket:
    try:
        return context.wrap_socket(sock, server_hostname=host)
    except OSError as error:
        remedy = "check the CA, the server name and that the server has TLS on"
        raise ConnectionError(f"TLS: {error}: {remedy}") from error


def _proof(config: Config, link: Link, hello: bytes) -> bytes:
    if not hello.startswith(_MAGIC + _VERSION):
        raise RefusedError("not a Ticketing server with wire version 3; check the port and TLS")
    mode, slot, nonce = hello[10], hello[11], hello[12:]
    if (mode, slot) != ((1, link.index) if config.identity else (0, SLOT_UNKNOWN)):
        found = f"slot {slot} of a cluster" if mode else "a single server"
        raise RefusedError(f"found {found}; check the identity and the order of the addresses")
    fingerprint = bytes.fromhex(config.identity) if config.identity else _SINGLE_FINGERPRINT
    message = b"TCK/CLIENT/AUTH3" + _VERSION + bytes([mode, *fingerprint, slot]) + nonce
    return hmac.digest(os.fsencode(config.token), message, "sha256")


def _check_result(result: int) -> None:
    if result == 0:
        raise RefusedError("refused: check the client token and, in a cluster, the identity")
    if result != 1:
        raise ProtocolError(f"invalid handshake result {result}")


def _read(sock: socket.socket, length: int) -> bytes:
    data = b""
    while len(data) < length:
        if not (chunk := sock.recv(length - len(data))):
            raise ConnectionError("closed by the server during the handshake")
        data += chunk
    return data
