"""Reads the PEM texts of a profile, and refuses a client key that the server could not verify.

Invariant: HTTP/2 and HTTP/3 accept the same files as the `bbq` command, because both read them here.
"""

from __future__ import annotations

import base64
import re

from .errors import ProfileError

_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----([^-]*)-----END CERTIFICATE-----")
_ENCRYPTED_KEY = re.compile(rb"BEGIN ENCRYPTED PRIVATE KEY|Proc-Type: 4,ENCRYPTED")

# The contents of an AlgorithmIdentifier in DER (RFC 3279, 5480 and 8410).
_RSA = bytes.fromhex("06092a864886f70d0101010500")
_P256 = bytes.fromhex("06072a8648ce3d020106082a8648ce3d030107")
_P384 = bytes.fromhex("06072a8648ce3d020106052b81040022")
_ED25519 = bytes.fromhex("06032b6570")
_RSA_BITS_MIN = 2048


def certificates(pem: bytes, field: str) -> bytes:
    """The certificates of `pem`, without the keys and comments around them. `field` names it in errors."""
    blocks = [match[0] + b"\n" for match in _CERTIFICATE.finditer(pem)]
    if not blocks:
        raise ProfileError(f"the profile's `{field}` contains no certificate")
    return b"".join(blocks)


def check_client_key(key: bytes, chain: bytes) -> None:
    """Raises ProfileError with a remedy, or ValueError if the first certificate of `chain` is malformed."""
    if _ENCRYPTED_KEY.search(key):
        raise ProfileError(
            "the profile's `client_key` is encrypted; decrypt it with `openssl pkey -in KEY -out NEW_KEY`"
        )
    # TLS would leave out a certificate with another kind of key, and the server would miss a token.
    algorithm, public_key = _public_key(base64.b64decode(_CERTIFICATE.findall(chain)[0]))
    is_strong_rsa = algorithm == _RSA and 8 * len(public_key) > _RSA_BITS_MIN
    if not is_strong_rsa and algorithm not in (_P256, _P384, _ED25519):
        raise ProfileError(
            "the profile's `client_key` must be ECDSA P-256 or P-384, Ed25519, or RSA of 2048 to 4096 bits; "
            "get a certificate for a new key from "
            "`openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out NEW_KEY`"
        )


def _public_key(certificate: bytes) -> tuple[bytes, bytes]:
    """The algorithm and the key of a certificate in DER (RFC 5280, section 4.1)."""
    try:
        signed = _elements(_elements(certificate)[0])[0]
        # Only version 1 omits the first field, which has the tag [0].
        position = 6 if signed.startswith(b"\xa0") else 5
        algorithm, key = _elements(_elements(signed)[position])
    except IndexError:
        raise ValueError("`client_certificate` is not a valid certificate") from None
    return algorithm, key


def _elements(der: bytes) -> list[bytes]:
    """The contents of consecutive DER elements."""
    contents = []
    while der:
        start, length = 2, der[1]
        if length >= 0x80:
            start += length - 0x80
            length = int.from_bytes(der[2:start])
        contents.append(der[start : start + length])
        der = der[start + length :]
    return contents
