"""Servers for the tests of packages, guides and stored data. BBQ_BINARY names the binary under test."""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from glob import glob
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "tests/python"))

import pages
from launcher import HOST, Process, Server, clean_environment, free_port

BINARY = Path(os.environ["BBQ_BINARY"])


def blocks(page):
    return pages.blocks(f"docs/{page}", "guide")


class Shell(pages.Shell, ExitStack):
    """Runs commands in one directory, with `bbq` and this Python on the PATH. Kills them at its end."""

    def __init__(self, directory):
        ExitStack.__init__(self)
        (directory / "bin").mkdir()
        (directory / "bin/bbq").symlink_to(BINARY)
        environment = {
            name: value for name, value in clean_environment().items() if not name.startswith("PG")
        }
        environment["PATH"] = f"{directory}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"
        pages.Shell.__init__(self, directory, environment)

    def json(self, command):
        return [json.loads(line) for line in self.run(f"{command} --json").splitlines()]

    def start(self, script, until=""):
        """Starts a process group, and waits until its `output()` contains `until`."""
        log = self.directory / f"{time.monotonic_ns()}.log"
        process = Process(["sh", "-ec", script], log, cwd=self.directory, env=self.environment)
        self.callback(process.stop)
        process.wait_for_output(until)
        return process

    def serve(self, command="bbq serve", listeners=(), port=None):
        """Starts a server on `self.address`. Each setting in `listeners` gets an address in `self.addresses`."""
        binary, subcommand, *arguments = shlex.split(command)
        assert subcommand == "serve", command
        self.addresses = {name: f"{HOST}:{free_port()}" for name in listeners}
        settings = [f"{name}={address}" for name, address in self.addresses.items()]
        server = Server(
            binary,
            self.directory,
            port=port,
            arguments=arguments,
            settings=settings,
            environment=self.environment,
        )
        self.address = server.address
        return self.enter_context(server).process


@pytest.fixture
def shell(tmp_path):
    with Shell(tmp_path) as shell:
        yield shell


def build_go(directory, programs, modules=()):
    """Vets and builds Go programs, given by name, with this checkout's client. Returns the path of each binary."""
    for name, text in programs.items():
        (directory / name).mkdir()
        (directory / name / "main.go").write_text(text)
    script = f"""
        go mod init guides
        go mod edit -replace 'bbq.internal/client={ROOT}/clients/go'
        go get bbq.internal/client@v0.1.0 {" ".join(modules)}
        go vet ./...
        go build -o bin/ ./...
    """
    environment = os.environ | {"GOFLAGS": "-mod=mod", "GONOSUMDB": "*", "CGO_ENABLED": "0"}
    subprocess.run(["sh", "-ec", script], cwd=directory, env=environment, check=True, timeout=600)
    return {name: directory / "bin" / name for name in programs}


class Postgres:
    """A PostgreSQL on a Unix socket in `directory`. Call it to run SQL."""

    def __init__(self, shell, directory):
        found = [*glob("/usr/lib/postgresql/*/bin/initdb"), *filter(None, [shutil.which("initdb")])]
        assert found, "PostgreSQL is missing; install it, on Debian with `apt-get install postgresql`"
        self._shell = shell
        self._programs = programs = Path(found[0]).parent
        run_as = ""
        if os.geteuid() == 0:
            shutil.chown(directory, "nobody")
            run_as = "setpriv --reuid nobody"
        shell.run(
            f"cd /; {run_as} {programs}/initdb --no-sync --auth trust --no-locale -E UTF8 -U postgres {directory}"
        )
        shell.environment |= {"PGHOST": directory, "PGUSER": "postgres"}
        self._command = f"exec {run_as} {programs}/postgres -D {directory} -k {directory} -h ''"
        self._start()

    def __call__(self, sql):
        return self._shell.run(f"{self._programs}/psql -XqAt -v ON_ERROR_STOP=1 <<'END'\n{sql}\nEND").strip()

    def _start(self):
        self._server = self._shell.start(self._command, until="ready to accept")

    def stop(self):
        self._server.stop(signal.SIGINT)

    def restart(self):
        self.stop()
        self._start()


@pytest.fixture
def postgres(shell):
    with tempfile.TemporaryDirectory() as directory:
        server = Postgres(shell, directory)
        yield server
        server.stop()
