"""Installs each package of the server into an empty directory, and sends a message through it."""

import pytest
from conftest import BINARY, ROOT, Shell

# Each script prints the command that starts the server.
INSTALL = {
    "tarball": "tar -xzf $packages/*.tar.gz; echo $PWD/bbq-*/bbq serve",
    "wheel": "python -m venv venv; venv/bin/pip -q install --no-index $packages/*.whl; echo $PWD/venv/bin/bbq serve",
    "debian": """mkdir -p root/var/lib/dpkg
        dpkg --root=$PWD/root --log=/dev/null --force-not-root,depends,script-chrootless,bad-path -i $packages/*.deb >&2
        sed -n "s|^ExecStart=|$PWD/root|p" root/lib/systemd/system/bbq.service""",
}


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    with Shell(tmp_path_factory.mktemp("packages")) as shell:
        shell.run(f"'{ROOT}/tools/package-server' '{BINARY}' .")
        return shell.directory


@pytest.mark.parametrize("kind", INSTALL)
def test_a_package_installs_and_serves(shell, packages, kind):
    serve = shell.run(f"packages={packages}\n{INSTALL[kind]}").strip()
    shell.serve(serve)
    bbq = serve.split()[0]
    assert shell.run(f"{bbq} queue create q; {bbq} publish q hello; {bbq} subscribe q --count 1").endswith(
        "hello\n"
    )


@pytest.mark.parametrize("kind", INSTALL)
def test_a_package_has_the_notices_of_third_party_code(shell, packages, kind):
    shell.run(f"packages={packages}\n{INSTALL[kind]}")
    [path] = shell.directory.rglob("copyright" if kind == "debian" else "LICENSE-THIRD-PARTY")
    notices = path.read_text()
    # A crate, the C code that a crate bundles, and the web page's library.
    for holder in ("Tokio Contributors", "Jason Evans", "Google LLC"):
        assert holder in notices
    assert "\nlit-html " in notices


def test_the_debian_package_keeps_its_settings_private_and_a_purge_disables_the_unit(shell, packages):
    shell.run(f"packages={packages}\n{INSTALL['debian']}")
    assert (shell.directory / "root/etc/default/bbq").stat().st_mode & 0o077 == 0
    link = shell.directory / "root/etc/systemd/system/multi-user.target.wants/bbq.service"
    link.parent.mkdir(parents=True)
    link.symlink_to("/lib/systemd/system/bbq.service")
    shell.run("mkdir -p root/var/lib/bbq; touch root/var/lib/bbq/FORMAT")
    shell.run("dpkg --root=$PWD/root --log=/dev/null --force-not-root,script-chrootless,bad-path --purge bbq")
    assert (shell.directory / "root/var/lib/bbq/FORMAT").exists()
    assert not link.is_symlink()
