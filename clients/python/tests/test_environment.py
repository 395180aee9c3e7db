"""How `Profile.find` combines a file with the BBQ_* variables."""

from __future__ import annotations

import os
import traceback
from pathlib import Path
from unittest import mock

import pytest
from bbq_client import Profile, ProfileError
from bbq_client._credentials import Credentials

LOCAL = Profile("https://local", token="admin")


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("bbq-data").mkdir()
    Path("bbq-data/client.toml").write_text('url = "https://local"\ntoken = "admin"')
    Path("other.toml").write_text('url = "https://other"\ntoken_file = "/token"\ntransport = "http2"')
    Path("ca.pem").write_text("-----BEGIN CERTIFICATE-----")


def find(explicit: str | None = None, **variables: str) -> Profile:
    with mock.patch.dict(os.environ, variables, clear=True):
        return Profile.find(explicit)


def test_the_local_token_is_not_sent_to_the_server_of_bbq_url() -> None:
    assert find() == LOCAL
    assert find(BBQ_URL="https://a,https://b") == Profile("https://a,https://b")


def test_variables_replace_the_fields_of_bbq_profile() -> None:
    found = find(BBQ_PROFILE="other.toml", BBQ_URL=" https://a\n", BBQ_TOKEN="t\n", BBQ_CA_FILE="ca.pem")
    assert found == Profile("https://a", os.path.abspath("ca.pem"), "t", transport="http2")


def test_an_empty_variable_counts_as_unset() -> None:
    assert find(BBQ_PROFILE="", BBQ_URL=" ", BBQ_TOKEN="", BBQ_TOKEN_FILE="", BBQ_CA_FILE="") == LOCAL


def test_an_explicit_path_wins_over_all_variables_but_the_token_file() -> None:
    path = "bbq-data/client.toml"
    assert find(path, BBQ_PROFILE="x", BBQ_URL="https://a", BBQ_TOKEN="t", BBQ_CA_FILE="x") == LOCAL
    assert find(path, BBQ_TOKEN_FILE="/t") == Profile("https://local", token_file="/t")


@pytest.mark.parametrize(
    "variables",
    [
        {"BBQ_PROFILE": "missing.toml"},
        {"BBQ_URL": "localhost:6789"},
        {"BBQ_URL": "https://a:port"},
        {"BBQ_URL": "https://[::1"},
        {"BBQ_URL": "https://user:secret@a"},
        {"BBQ_URL": "https://user:secret,1@a"},
        {"BBQ_CA_FILE": "missing.pem"},
        {"BBQ_CA_FILE": "other.toml"},
        {"BBQ_CA_FILE": "-----BEGIN CERTIFICATE-----\nsecret"},
        {"BBQ_TOKEN": "a secret"},
        {"BBQ_TOKEN": "secret", "BBQ_TOKEN_FILE": "/t"},
    ],
)
def test_an_error_names_the_variable_and_no_token(variables: dict[str, str]) -> None:
    with pytest.raises(ProfileError) as raised:
        find(None, **variables)
    assert all(name in str(raised.value) for name in variables)
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize("token", ["bbq_0123_" + "A" * 43, "eyJ" + "A" * 300 + ".e30.c2ln"])
def test_a_token_in_place_of_its_file_is_not_echoed(token: str) -> None:
    with pytest.raises(ProfileError, match="use `token` or BBQ_TOKEN$") as raised:
        Credentials(find(BBQ_TOKEN_FILE=token))
    assert "AAAA" not in "".join(traceback.format_exception(raised.value))


def test_the_byte_order_mark_of_a_token_file_is_ignored() -> None:
    Path("token").write_text("secret\r\n", "utf-8-sig")
    assert Credentials(find(BBQ_TOKEN_FILE="token")).headers() == (("authorization", "Bearer secret"),)


def test_the_variable_or_else_the_profile_allows_plaintext() -> None:
    url = "http://bbq:6788,http://[2001:db8::1]:6788"
    Path("refusing.toml").write_text(f'url = "{url}"')
    Path("allowing.toml").write_text(f'url = "{url}"\nallow_plaintext = true')
    allowed = Profile(url, allow_plaintext=True)
    assert find(BBQ_URL=url, BBQ_ALLOW_PLAINTEXT="true", BBQ_CA_FILE="missing.pem") == allowed
    assert find(BBQ_PROFILE="refusing.toml", BBQ_ALLOW_PLAINTEXT="true") == allowed
    assert find(BBQ_PROFILE="allowing.toml", BBQ_URL=url) == allowed
    assert find(BBQ_PROFILE="refusing.toml", BBQ_URL="https://a") == Profile("https://a")
    for variables in ({"BBQ_URL": url}, {"BBQ_PROFILE": "allowing.toml", "BBQ_ALLOW_PLAINTEXT": "false"}):
        with pytest.raises(ProfileError, match=r"unencrypted.*`allow_plaintext`.*BBQ_ALLOW_PLAINTEXT=true"):
            find(**variables)


def test_variables_choose_the_transport_and_discovery() -> None:
    Path("h3.toml").write_text('url = "https://a"\ntransport = "http3"\ndiscovery = true')
    assert find(BBQ_PROFILE="h3.toml", BBQ_TRANSPORT="http2") == Profile(
        "https://a", transport="http2", discovery=True
    )
    assert find(BBQ_PROFILE="h3.toml", BBQ_TRANSPORT="auto", BBQ_DISCOVERY="false") == Profile("https://a")
    for variable, value, error in (
        ("BBQ_PROFILE", "h3.toml", "no HTTP/3.*auto or http2"),
        ("BBQ_TRANSPORT", "http3", "no HTTP/3.*auto or http2"),
        ("BBQ_TRANSPORT", "udp", "BBQ_TRANSPORT.*udp"),
        ("BBQ_DISCOVERY", "yes", "BBQ_DISCOVERY.*true or false"),
        ("BBQ_ALLOW_PLAINTEXT", "yes", "BBQ_ALLOW_PLAINTEXT.*true or false"),
    ):
        with pytest.raises(ProfileError, match=error):
            find(**{variable: value})
