"""PEM files."""

import base64
import re

_BEGIN = b"-----BEGIN "
_END = b"-----END "
_DASHES = b"-----"
_BLANKS = b" \t\f"
_COMMENT = re.compile(rb"(?m)^(?:\xef\xbb\xbf)?[ \t\f]*#.*")
# An END line or a certificate's Base64, which belong inside a section.
_REMAINS = re.compile(_END + rb"|MII[A-Za-z0-9+/]{57}")
_OTHER_CERTIFICATE_LABEL = re.compile(rb"(?!CERTIFICATE\Z)(?i:PKCS7\Z|(?!.*REQUEST).*CERT)")


def parse_certificates(content: bytes) -> dict[int, bytes]:
    """Return the DER of every certificate by its section's number, or raise `ValueError`."""
    if 0 in content:
        raise ValueError(
            "the file has DER or UTF-16 data; it must be PEM in UTF-8 "
            "(`openssl x509 -inform der` converts DER)"
        )
    preamble, *sections = _COMMENT.sub(b"", content.replace(b"\r", b"\n")).split(_BEGIN)
    if _REMAINS.search(preamble):
        raise ValueError("PEM section 1 lacks its BEGIN line")
    certificates = {}
    for number, section in enumerate(sections, 1):
        try:
            if (der := _parse_section(section)) is not None:
                certificates[number] = der
        except ValueError as error:
            raise ValueError(f"PEM section {number} {error}") from None
    if not certificates:
        raise ValueError("the file has no PEM certificate")
    return certificates


def _parse_section(section: bytes) -> bytes | None:
    """Parse the text from one `_BEGIN` to the next. Return `None` for a key or the like."""
    label, _, rest = section.partition(_DASHES)
    body, end, after = rest.partition(_END)
    if not end or b"\n" in label or not after.startswith(label + _DASHES):
        raise ValueError("lacks its BEGIN or END line")
    if _REMAINS.search(after, len(label + _DASHES)):
        raise ValueError("is followed by a section that lacks its BEGIN line")
    if _OTHER_CERTIFICATE_LABEL.match(label):
        raise ValueError(
            "is not a plain CERTIFICATE; "
            "convert it with `openssl x509` or `openssl pkcs7 -print_certs`"
        )
    return _decode_body(body) if label == b"CERTIFICATE" else None


def _decode_body(body: bytes) -> bytes:
    lines = body.translate(None, delete=_BLANKS).split(b"\n")
    if lines[0] or lines[-1]:
        raise ValueError("has lost its line breaks; BEGIN and END need lines of their own")
    try:
        return base64.b64decode(b"".join(lines), validate=True)
    except ValueError:
        raise ValueError("has invalid Base64") from None
