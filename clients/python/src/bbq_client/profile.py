"""Connection profiles: the server's address and the client's credentials.

This module builds them from `client.toml` and the `BBQ_*` variables. It opens no connections.

Invariant: the credentials in ./bbq-data/client.toml are never sent to a server that BBQ_URL names.
"""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, fields, replace
from functools import cached_property
from ipaddress import ip_address
from pathlib import Path
from typing import Any
from urllib.parse import SplitResult, urlsplit

from ._text_file import read_text
from .errors import ProfileError

PROFILE_PATH = Path("bbq-data/client.toml")
PORT = 6789


@dataclass(frozen=True)
class Profile:
    """How to reach a server. The fields are the keys of `client.toml`.

    `url` is https://host:port, or http://127.0.0.1:port for HTTP/2 without TLS on loopback. The port
    defaults to 6789. For a cluster, separate the nodes' URLs with commas.
    `ca`, `client_certificate` and `client_key` are paths or inline PEM. Without `ca`, the system's root
    certificates are trusted.
    `transport` is auto or http2, which mean the same in this client.
    With `discovery`, the client also dials the nodes that the cluster names. Otherwise only those in `url`.
    With `allow_plaintext`, `url` may be http:// with any host. The token and the messages then leave the
    process unencrypted, so set it only if a sidecar of a service mesh encrypts the traffic. https:// URLs and
    discovered nodes always use TLS.
    `token_file` is the path of a file with the token, as an alternative to `token`.
    All files may be replaced while a client runs. An invalid profile raises ProfileError.
    """

    url: str
    ca: str | None = None
    token: str | None = field(default=None, repr=False)
    client_certificate: str | None = None
    client_key: str | None = field(default=None, repr=False)
    transport: str = "auto"
    token_file: str | None = None
    discovery: bool = False
    allow_plaintext: bool = False

    def __post_init__(self) -> None:
        if self.transport == "http3":
            raise ProfileError("this client has no HTTP/3; set `transport` or BBQ_TRANSPORT to auto or http2")
        if self.transport not in ("auto", "http2"):
            raise ProfileError(f"transport is {self.transport!r}; it must be auto or http2")
        if self.token is not None and self.token_file is not None:
            raise ProfileError("the profile has both `token` and `token_file`; remove one")
        # Before it is split, because a password may contain a comma.
        if "@" in self.url:
            raise ProfileError("url must not contain a user or password; use `token` or BBQ_TOKEN")
        for url in self._urls:
            self._check(url)

    def _check(self, url: str) -> None:
        try:
            parts = urlsplit(url)
            _ = parts.port
        except ValueError as error:
            raise ProfileError(f"url is {url!r}: {error}") from None
        if parts.scheme not in ("https", "http") or not parts.hostname:
            raise ProfileError(
                f"url is {url!r}; this client needs https://host:port or http://127.0.0.1:port"
            )
        if parts.scheme == "http" and not self.allow_plaintext and not _is_loopback(parts.hostname):
            raise ProfileError(
                f"{url} would send the token and messages unencrypted; use https, or, if a sidecar of a "
                "service mesh encrypts the traffic, set `allow_plaintext` in the profile or "
                "BBQ_ALLOW_PLAINTEXT=true"
            )

    @property
    def _urls(self) -> list[str]:
        return [url.strip() for url in self.url.split(",")]

    @property
    def _uses_tls(self) -> bool:
        """Whether any URL is https://. Otherwise the certificates are not read."""
        return any(node.secure for node in self.nodes)

    @property
    def nodes(self) -> list[Profile]:
        """One profile per URL."""
        return [replace(self, url=url) for url in self._urls]

    @cached_property
    def _parts(self) -> SplitResult:
        """The parts of the first URL."""
        return urlsplit(self._urls[0])

    @property
    def host(self) -> str:
        return self._parts.hostname or ""

    @property
    def port(self) -> int:
        return self._parts.port or PORT

    @property
    def scheme(self) -> str:
        return self._parts.scheme

    @property
    def secure(self) -> bool:
        return self.scheme == "https"

    @cached_property
    def authority(self) -> str:
        """The host and port of the first URL."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def address(self) -> str:
        """The first URL, with an explicit port."""
        return f"{self.scheme}://{self.authority}"

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> Profile:
        """Reads a profile from a TOML file; paths in it are relative to the file."""
        return cls(**cls._read(Path(path)))

    @classmethod
    def _read(cls, path: Path) -> dict[str, Any]:
        try:
            values = tomllib.loads(read_text(path))
        except OSError as error:
            raise ProfileError(
                f"cannot read the profile {path}: {error}; `bbq serve` writes one into its data directory"
            ) from error
        except ValueError as error:
            raise ProfileError(f"{path}: {error}") from error
        kinds = {field.name: bool if isinstance(field.default, bool) else str for field in fields(cls)}
        if wrong := [key for key, value in values.items() if type(value) is not kinds.get(key)]:
            raise ProfileError(f"{path}: {', '.join(wrong)}: unknown key, or a value of the wrong type")
        if "url" not in values:
            raise ProfileError(f"{path}: url is missing")
        for key in ("ca", "client_certificate", "client_key", "token_file"):
            if key in values and "-----BEGIN" not in values[key]:
                values[key] = str(path.absolute().parent / os.path.expanduser(values[key]))
        return values

    @classmethod
    def find(cls, explicit: str | os.PathLike[str] | None = None) -> Profile:
        """Finds the profile of this process. Raises ProfileError if there is none, or it is invalid.

        It starts from the file at `explicit`, else from the one that BBQ_PROFILE names, else from nothing if
        BBQ_URL is set, else from ./bbq-data/client.toml. Then BBQ_URL, BBQ_CA_FILE, BBQ_TRANSPORT,
        BBQ_DISCOVERY, BBQ_ALLOW_PLAINTEXT, and BBQ_TOKEN or BBQ_TOKEN_FILE replace those fields; with
        `explicit`, only BBQ_TOKEN_FILE does. Values are trimmed, and an empty one counts as unset.
        BBQ_CA_FILE is ignored unless a URL is https://.
        """
        token_file = _path_variable("BBQ_TOKEN_FILE")
        if token_file and _variable("BBQ_TOKEN"):
            raise ProfileError("both BBQ_TOKEN and BBQ_TOKEN_FILE are set; unset one")
        profile = cls.load(explicit) if explicit else cls._from_environment()
        return replace(profile, token=None, token_file=os.path.abspath(token_file)) if token_file else profile

    @classmethod
    def _from_environment(cls) -> Profile:
        """Checks each value now, because a later error could not name the variable."""
        path, url = _path_variable("BBQ_PROFILE"), _variable("BBQ_URL")
        # The variable also replaces a file's transport that this client would refuse.
        transport = _variable("BBQ_TRANSPORT")
        replaced: dict[str, Any] = {"transport": "auto"} if transport else {}
        if (allow_plaintext := _flag("BBQ_ALLOW_PLAINTEXT")) is not None:
            replaced["allow_plaintext"] = allow_plaintext
        if url:
            # A placeholder until BBQ_URL is checked, so that a file's unused URL cannot be refused.
            replaced["url"] = "https://localhost"
        if path:
            with _blaming("BBQ_PROFILE"):
                profile = cls(**cls._read(Path(path)) | replaced)
        elif url:
            profile = cls(**replaced)
        else:
            if not PROFILE_PATH.exists():
                raise ProfileError(
                    f"there is no profile at ./{PROFILE_PATH}; start a server here with `bbq serve`, "
                    "set BBQ_URL and BBQ_TOKEN, or name a profile with BBQ_PROFILE"
                )
            profile = cls(**cls._read(PROFILE_PATH) | replaced)
        if url:
            with _blaming("BBQ_URL"):
                profile = replace(profile, url=url)
        if profile._uses_tls and (ca := _path_variable("BBQ_CA_FILE")):
            profile = replace(profile, ca=os.path.abspath(ca))
            with _blaming("BBQ_CA_FILE"):
                if "-----BEGIN" in ca:
                    raise ProfileError("expected a path, got PEM text; write it to a file, and name that")
                if b"CERTIFICATE-----" not in (pem(profile.ca, "ca") or b""):
                    raise ProfileError(f"{ca} contains no certificate in PEM format")
        if token := _variable("BBQ_TOKEN"):
            if not re.fullmatch("[!-~]+", token):
                raise ProfileError("BBQ_TOKEN has spaces, or characters other than printable ASCII")
            profile = replace(profile, token=token, token_file=None)
        if transport:
            with _blaming("BBQ_TRANSPORT"):
                profile = replace(profile, transport=transport)
        if (discovery := _flag("BBQ_DISCOVERY")) is not None:
            profile = replace(profile, discovery=discovery)
        return profile


def _variable(name: str) -> str:
    return os.environ.get(name, "").strip()


def _path_variable(name: str) -> str:
    """No shell has expanded the `~` in a file of variables."""
    return os.path.expanduser(_variable(name))


def _flag(name: str) -> bool | None:
    """None if the variable is unset."""
    value = _variable(name)
    if not value:
        return None
    if value not in ("true", "false"):
        raise ProfileError(f"{name} is {value!r}; it must be true or false")
    return value == "true"


@contextmanager
def _blaming(variable: str) -> Iterator[None]:
    try:
        yield
    except ProfileError as error:
        raise ProfileError(f"{variable}: {error}") from None


def _is_loopback(host: str) -> bool:
    try:
        return host == "localhost" or ip_address(host).is_loopback
    except ValueError:
        return False


def pem(text: str | None, key: str) -> bytes | None:
    """Returns inline PEM, or reads it from the path in `text`. `key` names the profile key in errors."""
    if text is None or "-----BEGIN" in text:
        return None if text is None else text.encode()
    try:
        # A file that was joined from several can have a byte order mark before each section.
        return read_text(text).replace("\ufeff", "").encode()
    except OSError as error:
        raise ProfileError(f"cannot read `{key}` of the profile, {text}: {error}") from error
