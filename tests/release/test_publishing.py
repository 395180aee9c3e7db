"""The scripts that name and publish a release, in a scratch directory. Stubs replace the programs that reach a registry."""

import json
import os
import re
import runpy
import shutil
import subprocess
import tarfile
import tomllib

import pytest
from conftest import ROOT

# GitHub with immutable releases. The file `refuse-tag` makes it refuse the Go module's tag, and `outage` a read.
GH = """
case "$*" in
*/releases*) test ! -e outage && touch draft && cat draft ;;
'release create'*) echo true >draft ;;
'release upload'*) grep -q true draft ;;
'release edit'*) echo false >draft ;;
*/git/ref/*) cat go-tag ;;
*/git/refs*) test ! -e refuse-tag && echo tagged-commit >go-tag ;;
esac
"""
NPM = """
case $1 in
view) cat npm-version ;;
publish) test ! -e npm-version && echo 1.2.3 >npm-version ;;
esac
"""
# Maven Central, which answers with the status in MAVEN_STATUS.
CURL = """
case "$*" in
*/upload*) echo deployment ;;
*/status*) echo "$MAVEN_STATUS" ;;
esac
"""
STUBS = {
    "bin/curl": CURL,
    "bin/docker": "touch docker-ran",
    "bin/gh": GH,
    "bin/git": "echo tagged-commit",
    "bin/gpg": "",
    "bin/helm": 'if [ "$1" = package ]; then touch "$8/bbq-1.2.3.tgz"; fi',
    "bin/npm": NPM,
    "tools/notices": "",
    "tools/sbom": "",
}
FILES = {
    "Cargo.toml": 'version = "1.2.3"\n',
    "clients/go/go.mod": "module example.com/acme/bbq/clients/go\n",
    "clients/java/pom.xml": "  <version>1.2.3</version>\n",
    "clients/python/pyproject.toml": 'version = "1.2.3"\n',
    "clients/typescript/package.json": '  "version": "1.2.3",\n',
    "deploy/helm/bbq/values.yaml": "",
    "packages/java/client.jar": "",
    "packages/python/client.whl": "",
    "packages/rust/client.crate": "",
    "packages/typescript/client.tgz": "",
}


@pytest.fixture
def checkout(tmp_path):
    scripts = {name: f"#!/bin/sh\n{script}\n" for name, script in STUBS.items()}
    for name, text in (FILES | scripts).items():
        file = tmp_path / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(0o755)
    for script in ("publish", "upload-clients"):
        shutil.copy(ROOT / "tools" / script, tmp_path / "tools")
    (tmp_path / "packages/server").mkdir()
    for name in ("bbq-1.2.3-linux-x86_64", "bbq-1.2.3-linux-aarch64"):
        with tarfile.open(tmp_path / f"packages/server/{name}.tar.gz", "w:gz") as archive:
            archive.add(tmp_path / "Cargo.toml", f"{name}/bbq")
    return tmp_path


def run(checkout, *command, **variables):
    """The command's errors, or None if it succeeds."""
    environment = {
        "PATH": f"{checkout}/bin:{os.environ['PATH']}",
        "GH_TOKEN": "token",
        "GITHUB_ACTOR": "ada",
        "GITHUB_REF_NAME": "v1.2.3",
        "GITHUB_REPOSITORY": "acme/bbq",
        "GITHUB_SERVER_URL": "https://example.com",
    }
    result = subprocess.run(
        command, cwd=checkout, env=environment | variables, capture_output=True, text=True, timeout=60
    )
    return result.stderr if result.returncode else None


def test_a_tag_must_match_the_sources(checkout):
    check = ("tools/publish", "--check")
    assert run(checkout, *check) is None
    assert "doesn't have the version 1.2.4" in run(checkout, *check, GITHUB_REF_NAME="v1.2.4")
    assert "vMAJOR.MINOR.PATCH" in run(checkout, *check, GITHUB_REF_NAME="v1.2.3-rc.1")
    assert "tools/set-address" in run(checkout, *check, GITHUB_REPOSITORY="other/bbq")


@pytest.mark.parametrize("manifest", ["java/pom.xml", "python/pyproject.toml", "typescript/package.json"])
def test_each_client_must_have_the_version_of_the_tag(checkout, manifest):
    file = checkout / "clients" / manifest
    file.write_text(file.read_text().replace("1.2.3", "1.2.2"))
    assert f"{manifest} doesn't have the version 1.2.3" in run(checkout, "tools/publish", "--check")


def test_the_manifests_of_this_repository_have_one_version(checkout):
    for manifest in FILES:
        if "1.2.3" in FILES[manifest]:
            shutil.copy(ROOT / manifest, checkout / manifest)
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    assert run(checkout, "tools/publish", "--check", GITHUB_REF_NAME=f"v{version}") is None


def test_nothing_is_pushed_if_the_state_of_the_release_is_unknown(checkout):
    (checkout / "outage").touch()
    assert run(checkout, "tools/publish", "packages") is not None
    assert not (checkout / "docker-ran").exists()


def test_nothing_is_pushed_if_the_go_module_is_tagged_at_another_commit(checkout):
    (checkout / "go-tag").write_text("earlier-commit")
    assert "points to earlier-commit" in run(checkout, "tools/publish", "packages")
    assert not (checkout / "docker-ran").exists()


def test_a_draft_beside_the_public_release_changes_nothing(checkout):
    (checkout / "draft").write_text("true\nfalse\n")
    assert run(checkout, "tools/publish", "packages") is None
    assert not (checkout / "docker-ran").exists()


def test_a_release_becomes_public_last_and_is_then_left_alone(checkout):
    publish = ("tools/publish", "packages")
    (checkout / "refuse-tag").touch()
    assert "git push origin" in run(checkout, *publish)
    assert (checkout / "draft").read_text() == "true\n"
    assert (checkout / "docker-ran").exists()

    (checkout / "go-tag").write_text("tagged-commit")
    assert run(checkout, *publish) is None
    assert (checkout / "draft").read_text() == "false\n"
    assert run(checkout, *publish) is None


def test_a_version_that_npm_has_is_not_uploaded_again(checkout):
    for _ in range(2):
        assert run(checkout, "tools/upload-clients", "packages", NPM_TOKEN="token") is None
        assert (checkout / "npm-version").exists()


def test_maven_central_must_accept_the_version_or_have_it(checkout):
    def upload(state, *errors):
        secrets = {
            "MAVEN_CENTRAL_TOKEN": "a:b",
            "MAVEN_CENTRAL_URL": "https://example.com",
            "MAVEN_SIGNING_KEY": "key",
        }
        status = json.dumps({"deploymentState": state, "errors": {"component": errors}})
        return run(checkout, "tools/upload-clients", "packages", MAVEN_STATUS=status, **secrets)

    assert upload("PUBLISHING") is None
    assert (
        upload("FAILED", "Component with package url: 'pkg:maven/acme/bbq-client@1.2.3' already exists")
        is None
    )
    assert "another file already exists" in upload("FAILED", "another file already exists")


def test_an_address_is_reduced_to_host_owner_and_name():
    parse_address = runpy.run_path(ROOT / "tools/set-address")["parse_address"]
    for address in ("example.com/acme/bbq", "example.com/acme/bbq.git", "www.example.com/acme/bbq.git/"):
        assert parse_address(f"https://{address}") == ("example.com", "acme", "bbq")
    for path in ("acme", "acme/bbq/tree/main", "äcme/bbq", "acme/bbq.", "acme/.."):
        with pytest.raises(SystemExit, match="is not a repository's address"):
            parse_address(f"https://example.com/{path}")


def test_a_maintainer_needs_a_valid_mail_address():
    pattern = runpy.run_path(ROOT / "tools/set-address")["MAINTAINER"]
    for mail in ("ada@example.com", "ada.o'hara+bbq@mail.Example.com"):
        assert re.fullmatch(pattern, f"Ada <{mail}>")
    for mail in ("ada@example.com,", "ada.@example.com", "ada,bob@example.com"):
        assert not re.fullmatch(pattern, f"Ada <{mail}>")
