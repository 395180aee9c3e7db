"""The token and the certificates of a profile, whose files may be rotated while a client runs.

Invariant: an unusable file is an error at startup. Later, the client keeps the last valid content.
"""

from __future__ import annotations

import codecs
import os
import re
import secrets
import ssl
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path
from time import monotonic

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization

from .errors import BbqError, ProfileError, Unauthenticated
from .profile import Profile, pem

# How long a token is cached before its file is read again, in seconds.
TOKEN_AGE_MAX = 1.0
# Matches a token of the server, or a JWT.
TOKEN_PATTERN = r"bbq_[\w-]{40}|eyJ[\w.-]{20}"


class Certificates:
    """The validated CA, client key and client certificate chain of a profile."""

    def __init__(self, ca: bytes | None, key: bytes | None, chain: bytes | None) -> None:
        self.ca, self.texts = ca, (ca, key, chain)
        if (key is None) != (chain is None):
            raise ProfileError("the profile needs both `client_certificate` and `client_key`, or neither")
        try:
            if ca is not None:
                ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(
                    cadata=ca.decode("ascii", "ignore")
                )
            self.chain = [] if chain is None else x509.load_pem_x509_certificates(chain)
            self.key = None if key is None else serialization.load_pem_private_key(key, None)
        except (ValueError, TypeError, ssl.SSLError, UnsupportedAlgorithm) as error:
            raise ProfileError(f"a certificate or key of the profile cannot be used: {error}") from error
        if self.key is not None and self.key.public_key() != self.chain[0].public_key():
            raise ProfileError("`client_key` is not the key of `client_certificate`")

    @cached_property
    def context(self) -> ssl.SSLContext:
        """The TLS settings for HTTP/2."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.set_alpn_protocols(["h2"])
        context.hostname_checks_common_name = False
        if self.ca is None:
            context.load_default_certs()
        else:
            context.load_verify_locations(cadata=self.ca.decode("ascii", "ignore"))
        if self.key is not None:
            # `ssl` reads a key only from a file. It is encrypted, so that no secret reaches a disk.
            pem, password = serialization.Encoding.PEM, secrets.token_hex(32).encode()
            encryption = serialization.BestAvailableEncryption(password)
            key = self.key.private_bytes(pem, serialization.PrivateFormat.PKCS8, encryption)
            with _temporary_file() as path:
                path.write_bytes(key + b"".join(each.public_bytes(pem) for each in self.chain))
                context.load_cert_chain(path, password=password)
        return context


@contextmanager
def _temporary_file() -> Iterator[Path]:
    """In memory where possible, because a container may have no writable directory."""
    if hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd"):
        with open(os.memfd_create("bbq-client"), "rb") as file:
            yield Path(f"/proc/self/fd/{file.fileno()}")
    else:
        with tempfile.TemporaryDirectory() as directory:
            yield Path(directory, "client.pem")


class Credentials:
    """Shared by all connections of a client."""

    def __init__(self, profile: Profile) -> None:
        self._profile = profile
        self._token = profile.token if profile.token_file is None else _read_token(profile.token_file)
        self._read_at = monotonic()
        self._certificates = Certificates(*self._texts())
        # Whether the server has ever accepted this client.
        self.were_accepted = False

    def may_be_renewed(self, error: BbqError) -> bool:
        """Whether `error` refuses a credential that has worked before and whose file may yet be replaced."""
        profile = self._profile
        has_certificate_file = "-----BEGIN" not in (profile.client_certificate or "-----BEGIN")
        is_from_file = profile.token_file is not None or (has_certificate_file and not profile.token)
        return isinstance(error, Unauthenticated) and is_from_file and self.were_accepted

    def read_token(self) -> None:
        """Reads the token file again, if there is one."""
        if self._profile.token_file is not None:
            self._read_at = monotonic()
            with suppress(ProfileError):
                self._token = _read_token(self._profile.token_file)

    def headers(self) -> tuple[tuple[str, str], ...]:
        """The authorization header with the current token; empty without a token."""
        if monotonic() - self._read_at > TOKEN_AGE_MAX:
            self.read_token()
        return (("authorization", f"Bearer {self._token}"),) if self._token else ()

    def certificates(self) -> Certificates:
        """Reads the files again. Returns the same object until they change."""
        with suppress(ProfileError):
            if (texts := self._texts()) != self._certificates.texts:
                self._certificates = Certificates(*texts)
        return self._certificates

    def _texts(self) -> tuple[bytes | None, ...]:
        return tuple(
            pem(getattr(self._profile, key), key) for key in ("ca", "client_key", "client_certificate")
        )


def _read_token(path: str) -> str:
    remedy = "check `token_file` or BBQ_TOKEN_FILE"
    try:
        token = Path(path).read_bytes().removeprefix(codecs.BOM_UTF8).strip()
    except OSError as error:
        if re.search(TOKEN_PATTERN, str(path)):
            raise ProfileError(
                "`token_file` or BBQ_TOKEN_FILE names no file, and looks like a token; "
                "use `token` or BBQ_TOKEN"
            ) from None
        raise ProfileError(f"cannot read the token file {path}: {error.strerror}; {remedy}") from error
    if not re.fullmatch(rb"[!-~]+", token):
        raise ProfileError(f"the token file {path} is empty, or is not printable ASCII; {remedy}")
    return token.decode()
