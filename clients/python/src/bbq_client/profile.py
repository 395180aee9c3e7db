"""Connection profiles: the server's address and the client's credentials.

This module finds, parses and validates `client.toml`. It opens no connections.
"""

from __future__ import annotations

import os
import tomllib
from dataclasses import dataclass, field, fields, replace
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import SplitResult, urlsplit

from .errors import ProfileError

PROFILE_PATH = Path("bbq-data/client.toml")
PROFILE_VARIABLE = "BBQ_PROFILE"
TOKEN_FILE_VARIABLE = "BBQ_TOKEN_FILE"
PORT = 6789


@dataclass(frozen=True)
class Profile:
    """How to reach a server. The fields are the keys of `client.toml`.

    `url` is https://host:port, or http://127.0.0.1:port for HTTP/2 without TLS on loopback. The port
    defaults to 6789. For a cluster, separate the nodes' URLs with commas.
    `ca`, `client_certificate` and `client_key` are paths or inline PEM.
    `transport` is auto (HTTP/3, falling back to HTTP/2 where UDP is blocked), http3 or http2.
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

    def __post_init__(self) -> None:
        if self.token is not None and self.token_file is not None:
            raise ProfileError("the profile has both `token` and `token_file`; remove one")
        for url in self._urls:
            self._check(url)

    def _check(self, url: str) -> None:
        parts = urlsplit(url)
        if parts.scheme not in ("https", "http") or not parts.hostname:
            raise ProfileError(
                f"url is {url!r}; this client needs https://host:port or http://127.0.0.1:port"
            )
        if self.transport not in ("auto", "http3", "http2"):
            raise ProfileError(f"transport is {self.transport!r}; it must be auto, http3 or http2")
        if parts.scheme == "http" and not _is_loopback(parts.hostname):
            raise ProfileError(f"{url} would send everything in the clear: use https, http is for loopback")
        if parts.scheme == "http" and self.transport == "http3":
            raise ProfileError(f"{url} cannot speak HTTP/3, which needs https")

    @property
    def _urls(self) -> list[str]:
        return [url.strip() for url in self.url.split(",")]

    @property
    def nodes(self) -> list[Profile]:
        """One profile per URL."""
        return [replace(self, url=url) for url in self._urls]

    @property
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
    def secure(self) -> bool:
        return self._parts.scheme == "https"

    @property
    def address(self) -> str:
        """The first URL, with an explicit port."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{self._parts.scheme}://{host}:{self.port}"

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> Profile:
        """Reads a profile from a TOML file; paths in it are relative to the file."""
        path = Path(path)
        try:
            values = tomllib.loads(path.read_text("utf-8"))
        except OSError as error:
            raise ProfileError(
                f"cannot read the profile {path}: {error}; `bbq serve` writes one into its data directory"
            ) from error
        except ValueError as error:
            raise ProfileError(f"{path}: {error}") from error
        known = {field.name for field in fields(cls)}
        if wrong := [key for key, value in values.items() if key not in known or not isinstance(value, str)]:
            raise ProfileError(f"{path}: {', '.join(wrong)}: unknown key, or the value is not a string")
        if "url" not in values:
            raise ProfileError(f"{path}: url is missing")
        for key in ("ca", "client_certificate", "client_key", "token_file"):
            if key in values and "-----BEGIN" not in values[key]:
                values[key] = str(path.absolute().parent / values[key])
        return cls(**values)

    @classmethod
    def find(cls, explicit: str | os.PathLike[str] | None = None) -> Profile:
        """Loads the profile at `explicit`, else the one that BBQ_PROFILE names, else ./bbq-data/client.toml.

        BBQ_TOKEN_FILE replaces its `token` or `token_file`.
        """
        path = explicit or os.environ.get(PROFILE_VARIABLE)
        if not path and not PROFILE_PATH.exists():
            raise ProfileError(
                f"there is no profile at ./{PROFILE_PATH}; start a server here with `bbq serve`, "
                f"or name a profile with {PROFILE_VARIABLE}"
            )
        profile = cls.load(path or PROFILE_PATH)
        if token_file := os.environ.get(TOKEN_FILE_VARIABLE):
            return replace(profile, token=None, token_file=os.path.abspath(token_file))
        return profile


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
        return Path(text).read_bytes()
    except OSError as error:
        raise ProfileError(f"cannot read `{key}` of the profile, {text}: {error}") from error
