"""Server addresses."""

import re
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import NamedTuple

from ._errors import InvalidArgumentError
from ._files import redact

# Unicode's White_Space. Without an argument, `str.strip` also removes four control characters.
WHITESPACE = (
    "\t\n\v\f\r \x85\xa0\u1680\u2000\u2001\u2002\u2003\u2004\u2005\u2006\u2007\u2008\u2009\u200a"
    "\u2028\u2029\u202f\u205f\u3000"
)

_HOST_MAX_BYTES = 253
_FORMAT = re.compile(r"(?:\[([0-9a-fA-F:.]+)\]|([\w.-]+)):(\d+)", re.ASCII)
_LABEL = re.compile(r"(?!-)[\w-]{1,63}(?<!-)", re.ASCII)
_BROADCAST = IPv4Address("255.255.255.255")


class Address(NamedTuple):
    """An address in canonical form, so two spellings of one address are equal."""

    host: str
    port: int

    @property
    def is_loopback(self) -> bool:
        if _is_dns_name(self.host):
            return self.host == "localhost"
        return ip_address(self.host).is_loopback

    @property
    def tls_name(self) -> str:
        """The name that the server's certificate must have."""
        return self.host.removesuffix(".")


def parse_address(address: str) -> Address:
    text = str(address).strip(WHITESPACE)
    try:
        if not (match := _FORMAT.fullmatch(text)):
            raise ValueError("expected one host and its port")
        return Address(_parse_host(match[1], match[2]), _parse_port(match[3]))
    except ValueError as error:
        # A URL may have a password.
        shown = redact(text.rpartition("@")[2])
        reason = "a user or password is not allowed" if "@" in text else error
        raise InvalidArgumentError(
            f"address {shown!r}: {reason}; "
            "write host:port, such as locks.example.com:5225, 10.0.0.1:5225 or [::1]:5225"
        ) from None


def _parse_host(bracketed: str | None, name: str) -> str:
    if not bracketed and _is_dns_name(name):
        return name.lower()
    try:
        ip = IPv6Address(bracketed) if bracketed else IPv4Address(name)
    except ValueError:
        raise ValueError("the host is neither a DNS name nor an IP address") from None
    if isinstance(ip, IPv6Address):
        ip = ip.ipv4_mapped or ip
    if ip.is_multicast or ip == _BROADCAST or (ip.version == 6 and ip.is_link_local):
        raise ValueError("a multicast, broadcast or link-local address names no single server")
    return str(ip)


def _parse_port(digits: str) -> int:
    digits = digits.lstrip("0")
    if not 1 <= len(digits) <= 5 or int(digits) > 65_535:
        raise ValueError("the port must be 1 to 65535")
    return int(digits)


def _is_dns_name(name: str) -> bool:
    name = name.removesuffix(".")
    return (
        len(name) <= _HOST_MAX_BYTES
        and all(map(_LABEL.fullmatch, name.split(".")))
        and not name.rpartition(".")[2].isdigit()
    )
