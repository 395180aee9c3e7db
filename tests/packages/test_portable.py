"""Checks that the server's packages suit the machines they are named for. QEMU runs each binary with glibc 2.17."""

import os
import re
import subprocess
import zipfile
from pathlib import Path

import pytest
from launcher import TIMEOUT, Server, clean_environment
from pages import Shell, blocks

PACKAGES = Path(os.environ["BBQ_PACKAGES"])
DEBIAN_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
LARGEST_PAGE_BYTES = {"x86_64": 4096, "aarch64": 65536}


def run(*command, **options):
    return subprocess.check_output(command, stdin=subprocess.DEVNULL, text=True, timeout=TIMEOUT, **options)


def package(pattern):
    found = list(PACKAGES.glob(pattern))
    assert len(found) == 1, f"{PACKAGES} needs one {pattern}; run `make packages`"
    return found[0]


@pytest.fixture(scope="module")
def architecture():
    return os.uname().machine


@pytest.fixture(scope="module")
def binary(architecture, tmp_path_factory):
    """The tarball's binary."""
    directory = tmp_path_factory.mktemp(architecture)
    run("tar", "-xzf", package(f"bbq-*-linux-{architecture}.tar.gz"), "-C", directory)
    return next(directory.glob("*/bbq"))


@pytest.fixture
def emulated(architecture, binary, tmp_path):
    """A script that runs the binary, in the place where the README expects it."""
    sysroot = Path(os.environ["BBQ_SYSROOTS"]) / f"{architecture}-conda-linux-gnu/sysroot"
    script = tmp_path / "target/debug/bbq"
    script.parent.mkdir(parents=True)
    # Without LD_LIBRARY_PATH, the loader would find this machine's libraries through /etc/ld.so.cache.
    qemu = f"qemu-{architecture} -L '{sysroot}' -E 'LD_LIBRARY_PATH={sysroot}/lib64'"
    script.write_text(f"#!/bin/sh\nexec {qemu} '{binary}' \"$@\"\n")
    script.chmod(0o755)
    return script


def test_the_quick_start_ends_with_hello(emulated, tmp_path):
    [script] = blocks("README.md", "quick-start")
    with Server(emulated, tmp_path):
        assert Shell(tmp_path, clean_environment()).run(script) == "queue jobs is ready\n1\nhello\n"


def test_the_binary_needs_only_glibc_2_17(binary):
    versions = re.findall(r"Name: (\S+)", run("readelf", "--version-info", binary))
    assert versions
    assert [
        version for version in versions if not re.fullmatch(r"GLIBC_2\.(\d|1[0-7])(\.\d+)?", version)
    ] == []


def test_sled_flushes_through_fsync_c(binary):
    """An undefined `sync_file_range` would be the C library's, which is not durable."""
    sections = re.findall(r"(\S+) sync_file_range\b", run("readelf", "--wide", "--symbols", binary))
    assert sections
    assert "UND" not in sections


def test_backtraces_can_name_functions(binary):
    assert ".symtab" in run("readelf", "--wide", "--sections", binary)


def test_jemalloc_accepts_the_largest_pages_of_the_architecture(architecture, emulated):
    """jemalloc aborts on a kernel whose pages are larger than those it was built for."""
    report = run(
        emulated,
        "--version",
        env={**os.environ, "_RJEM_MALLOC_CONF": "stats_print:true"},
        stderr=subprocess.STDOUT,
    )
    assert f"Page size: {LARGEST_PAGE_BYTES[architecture]}\n" in report


def test_all_packages_hold_that_binary_under_its_version(architecture, binary, emulated, tmp_path):
    version = run(emulated, "--version").split()[1]
    assert binary.parent.name == f"bbq-{version}-linux-{architecture}"

    debian = package(f"bbq_{version}_{DEBIAN_ARCHITECTURES[architecture]}.deb")
    assert "libc6 (>= 2.17)" in run("dpkg-deb", "--field", debian, "Depends")
    run("dpkg-deb", "--extract", debian, tmp_path / "debian")
    wheel = package(f"bbq_server-{version}-py3-none-manylinux_2_17_{architecture}.whl")
    with zipfile.ZipFile(wheel) as archive:
        from_wheel = archive.read(f"bbq_server-{version}.data/scripts/bbq")
    assert len({binary.read_bytes(), (tmp_path / "debian/usr/bin/bbq").read_bytes(), from_wheel}) == 1
