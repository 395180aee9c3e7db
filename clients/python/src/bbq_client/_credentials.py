"""The token and the certificates of a profile, whose files may be rotated while a client runs.

Invariant: an unusable file is an error at startup. Later, the client keeps the last valid content.
"""

from __future__ import annotations

import os
import re
import ssl
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from time import monotonic

from ._certificates import certificates, check_client_key
from ._text_file import read_text
from .errors import BbqError, ProfileError, Unauthenticated
from .profile import Profile, pem

# How long a token is cached before its file is read again, in seconds.
TOKEN_AGE_MAX = 1.0
# Matches a token of the server, or a JWT.
TOKEN_PATTERN = r"bbq_[\w-]{40}|eyJ[\w.-]{20}"


def _tls_context(ca: bytes | None, key: bytes | None, chain: bytes | None) -> ssl.SSLContext:
    if (key is None) != (chain is None):
        raise ProfileError("the profile needs both `client_certificate` and `client_key`, or neither")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["h2"])
    context.hostname_checks_common_name = False
    # Without this flag, OpenSSL trusts an issuing CA only together with its root.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    try:
        if ca is None:
            context.load_default_certs()
        else:
            context.load_verify_locations(cadata=certificates(ca, "ca").decode("ascii", "ignore"))
        if chain is not None and key is not None:
            chain = certificates(chain, "client_certificate")
            check_client_key(key, chain)
            with as_file(chain) as chain_path, as_file(key) as key_path:
                # Without a password, OpenSSL could prompt for one.
                context.load_cert_chain(chain_path, key_path, password=lambda: "")
    except (ValueError, OSError) as error:
        raise ProfileError(f"a certificate or key of the profile cannot be used: {error}") from error
    return context


@contextmanager
def as_file(content: bytes) -> Iterator[Path]:
    """`ssl` reads keys only from files. The content stays in memory where possible."""
    if hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd"):
        with open(os.memfd_create("bbq-client"), "wb") as file:
            file.write(content + b"\n")
            file.flush()
            yield Path(f"/proc/self/fd/{file.fileno()}")
    else:
        with tempfile.TemporaryDirectory() as directory:
            (path := Path(directory, "client.pem")).write_bytes(content)
            yield path


class Credentials:
    """Shared by all connections of a client."""

    def __init__(self, profile: Profile) -> None:
        self._profile = profile
        self._token = profile.token if profile.token_file is None else _read_token(profile.token_file)
        self._read_at = monotonic()
        self._pems: tuple[bytes | None, ...] = ()
        self._tls: ssl.SSLContext | None = None
        if profile._uses_tls:
            self._pems = self._read_pems()
            self._tls = _tls_context(*self._pems)
        # Whether the server has ever accepted this client.
        self.were_accepted = False

    @property
    def is_bound_to_connection(self) -> bool:
        """Whether a certificate identifies the client, so that a renewed one needs a new connection."""
        return self._profile.client_certificate is not None and not self._token

    def may_be_renewed(self, error: BbqError) -> bool:
        """Whether `error` refuses a credential that has worked before and whose file may yet be replaced."""
        profile = self._profile
        has_certificate_file = self.is_bound_to_connection and "-----BEGIN" not in (
            profile.client_certificate or ""
        )
        is_from_file = profile.token_file is not None or has_certificate_file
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

    def tls(self) -> ssl.SSLContext:
        """The settings for a new connection to an https URL, from the current content of the files."""
        assert self._tls is not None
        with suppress(ProfileError):
            if (pems := self._read_pems()) != self._pems:
                self._tls, self._pems = _tls_context(*pems), pems
        return self._tls

    def _read_pems(self) -> tuple[bytes | None, ...]:
        return tuple(
            pem(getattr(self._profile, key), key) for key in ("ca", "client_key", "client_certificate")
        )


def _read_token(path: str) -> str:
    remedy = "check `token_file` or BBQ_TOKEN_FILE"
    try:
        token = read_text(path).strip()
    except OSError as error:
        if re.search(TOKEN_PATTERN, str(path)):
            raise ProfileError(
                "`token_file` or BBQ_TOKEN_FILE names no file, and looks like a token; "
                "use `token` or BBQ_TOKEN"
            ) from None
        raise ProfileError(f"cannot read the token file {path}: {error.strerror}; {remedy}") from error
    if not re.fullmatch("[!-~]+", token):
        raise ProfileError(f"the token file {path} is empty, or is not printable ASCII; {remedy}")
    return token
