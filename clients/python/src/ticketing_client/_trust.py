"""Trusting the certificates in `tls_ca`."""

import math
import ssl
import time
from typing import NamedTuple

from ._pem import parse_certificates


class _Anchor(NamedTuple):
    der: bytes
    not_before: float = -math.inf
    not_after: float = math.inf


class Trust:
    """Each certificate of a PEM file is a trust anchor while it is valid."""

    def __init__(self, pem: bytes) -> None:
        self._anchors = [_parse_anchor(*section) for section in parse_certificates(pem).items()]
        self._cached: tuple[bytes, ssl.SSLContext] | None = None

    def context(self) -> ssl.SSLContext:
        """OpenSSL stops at the first anchor that it finds, so this omits the invalid ones."""
        now = time.time()
        valid = [der for der, start, end in self._anchors if start <= now <= end]
        # If none is valid, OpenSSL's error says why.
        anchors = b"".join(valid or [anchor.der for anchor in self._anchors])
        cached = self._cached
        if cached is None or cached[0] != anchors:
            cached = self._cached = anchors, _new_context(anchors)
        return cached[1]


def _new_context(anchors: bytes) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.hostname_checks_common_name = False
    context.load_verify_locations(cadata=anchors)
    return context


def _parse_anchor(section: int, der: bytes) -> _Anchor:
    try:
        authorities = _new_context(der).get_ca_certs()
    except (ssl.SSLError, ValueError):
        raise ValueError(f"PEM section {section} is not an X.509 certificate") from None
    # Python shows only the dates of a CA. Any other anchor vouches only for itself, and the
    # handshake checks the dates of the server's certificate.
    if not authorities:
        return _Anchor(der)
    dates = (str(authorities[0][field]) for field in ("notBefore", "notAfter"))
    return _Anchor(der, *map(ssl.cert_time_to_seconds, dates))
